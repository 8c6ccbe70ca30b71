// @platformatic/kafka.

const { Consumer, Producer } = require('@platformatic/kafka')

const clientId = 'platformatic'

exports.connectProducer = async (bootstrapBrokers, mode, topic) => {
  const transactional = mode === 'transactional' ? { transactionalId: topic } : {}
  const producer = new Producer({ clientId, bootstrapBrokers, idempotent: mode !== 'plain', ...transactional })

  return {
    begin: () => producer.beginTransaction(),
    async send(records, sender = producer) {
      const { offsets } = await sender.send({ messages: records.map(record => ({ topic, ...record })) })
      return new Map(offsets.map(result => [result.partition, result.offset]))
    },
  }
}

exports.consume = async (bootstrapBrokers, groupId, ...topics) => {
  const consumer = new Consumer({ clientId, bootstrapBrokers, groupId })
  consumer.on('consumer:group:join', () => console.log('joined'))

  for await (const record of await consumer.consume({ topics, mode: 'earliest' })) {
    console.log(`record ${record.key}`)
  }
}
