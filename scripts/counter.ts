// `npm run test:counter -- [INCREMENTS] [SEED]` runs the full-length version of test/faults/long/actors/counter.test.ts.
import { CounterCluster, type Outcome } from '../test/actors/counter/cluster.ts'

const [increments = '10000', seed = '1'] = process.argv.slice(2)
const cluster = await CounterCluster.start()
const started = performance.now()
const seconds = () => ((performance.now() - started) / 1000).toFixed(0)
const show = ({ acknowledged, unknown, refused, faults }: Outcome) =>
  process.stdout.isTTY &&
  process.stdout.write(`\r${seconds()} s: ${acknowledged} acknowledged, ${unknown} unknown, ${refused} refused, ${faults} faults `)
try {
  const { acknowledged, unknown, refused, count, faults, errors } = await cluster.torment(Number(increments), seed, { onProgress: show })
  console.log(
    `\rseed ${seed}: ${acknowledged} acknowledged, ${unknown} unknown, ${refused} refused, ${count} counted, ${faults} faults, ${seconds()} s`
  )
  console.log(Object.fromEntries(errors))
  if (count < acknowledged || count > acknowledged + unknown) {
    throw new Error(`${count} is not between ${acknowledged} and ${acknowledged + unknown}`)
  }
  // With three of five nodes down, calls fail with an error. They succeed again once the nodes are back.
  const errorNames = await cluster.stop()
  const executed = errorNames.filter(name => name === 'none').length
  const maybe = errorNames.filter(name => name !== 'none' && name !== 'NoQuorumError').length
  const after = await cluster.count()
  console.log(`three of five unavailable: ${[...new Set(errorNames)].join(', ')}; then ${after} counted, ${seconds()} s`)
  if (after < count + executed || after > count + executed + maybe)
    throw new Error(`the counter went from ${count} to ${after} across the outage`)
} finally {
  await cluster.close()
}
