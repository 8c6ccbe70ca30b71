// KafkaJS.

const { Kafka, logLevel } = require('kafkajs')

// Its log would go to the standard output.
const connect = brokers => new Kafka({ brokers, logLevel: logLevel.NOTHING })

exports.connectProducer = async (brokers, mode, topic) => {
  const transactionalId = mode === 'transactional' ? topic : undefined
  const producer = connect(brokers).producer({ idempotent: mode !== 'plain', transactionalId })
  await producer.connect()

  return {
    begin: () => producer.transaction(),
    async send(messages, sender = producer) {
      const results = await sender.send({ topic, messages })
      return new Map(results.map(result => [result.partition, result.baseOffset]))
    },
  }
}

exports.consume = async (brokers, groupId, ...topics) => {
  const consumer = connect(brokers).consumer({ groupId })
  consumer.on(consumer.events.GROUP_JOIN, () => console.log('joined'))
  consumer.on(consumer.events.CRASH, ({ payload }) => {
    console.log('error', payload.error.message)
    if (!payload.restart) process.exit(1)
  })

  await consumer.connect()
  await consumer.subscribe({ topics, fromBeginning: true })
  await consumer.run({ eachMessage: async ({ message }) => console.log(`record ${message.key}`) })
}
