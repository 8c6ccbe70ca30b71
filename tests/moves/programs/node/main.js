// Runs a JavaScript library as a producer or a consumer. ../README.md describes the arguments and the output.
//
// Each library has a module with the functions `consume` and `connectProducer`. Neither library keeps the order of
// concurrent sends, so each send waits for the previous one.

const readline = require('node:readline')

async function transact(producer, records) {
  const transaction = await producer.begin()
  try {
    const offsets = await producer.send(records, transaction)
    await transaction.commit()
    return offsets
  } catch (error) {
    await transaction.abort().catch(console.error)
    throw error
  }
}

async function produce(library, brokers, mode, topic, count) {
  const producer = await library.connectProducer(brokers, mode, topic)
  const partitions = [...Array(Number(count)).keys()]

  for await (const key of readline.createInterface({ input: process.stdin })) {
    const records = partitions.map(partition => ({ partition, key: Buffer.from(key), value: Buffer.from(key) }))
    try {
      const offsets = await (mode === 'transactional' ? transact(producer, records) : producer.send(records))
      console.log(['sent', key, ...partitions.map(partition => offsets.get(partition) ?? -1)].join(' '))
    } catch (error) {
      console.log('failed', key, error.message)
    }
  }
}

const [name, brokers, role, ...rest] = process.argv.slice(2)
const library = require(`./${name}.js`)
if (role === 'produce') {
  produce(library, brokers.split(','), ...rest)
} else {
  library.consume(brokers.split(','), ...rest)
}
