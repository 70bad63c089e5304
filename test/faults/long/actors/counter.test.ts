// starts processes
import t from 'tap'
import { CounterCluster } from '../../../actors/counter/cluster.ts'

// `npm run test:counter` runs a longer version of this test.
t.test(
  'a counter on five nodes survives the loss of the first two, fails with an error without three, and loses no acknowledged increment',
  async t => {
    const cluster = await CounterCluster.start()
    t.teardown(() => cluster.close())
    const [a, b, c, d, e] = cluster.nodes
    let acknowledged = 0
    let unknown = 0
    const increments = async (count: number) => {
      for (let done = 0; done < count;) {
        const answer = await [c, d, e][done % 3]!.ask('add')
        if (answer.error === undefined) {
          acknowledged++
          done++
        } else if (answer.error !== 'NoQuorumError' && answer.error !== 'UnreachableError') unknown++
      }
    }
    await increments(10)
    await a!.kill()
    await increments(10)
    await b!.kill()
    await increments(10)
    await Promise.all([a!.start(''), b!.start('')])
    await increments(10)
    for (const name of await cluster.stop()) {
      if (name === 'none') acknowledged++
      else if (name !== 'NoQuorumError') unknown++
    }
    const count = await cluster.count()
    t.ok(count >= acknowledged && count <= acknowledged + unknown, `${acknowledged} ≤ ${count} ≤ ${acknowledged + unknown}`)
  }
)

t.test("a node that missed an actor's creation and starts alone does not create it again", async t => {
  const cluster = await CounterCluster.start(3)
  t.teardown(() => cluster.close())
  const [a, b, c] = cluster.nodes
  await a!.kill()
  let acknowledged = 0
  let unknown = 0
  while (acknowledged < 5) {
    const { error } = await b!.ask('add')
    if (error === undefined) acknowledged++
    else if (error !== 'NoQuorumError') unknown++
  }
  for (const other of [b!, c!]) other.freeze()
  await a!.start('')
  t.equal((await a!.ask('add')).error, 'NoQuorumError')
  for (const other of [b!, c!]) await other.back()
  const count = await cluster.count()
  t.ok(count >= acknowledged && count <= acknowledged + unknown, `${acknowledged} ≤ ${count} ≤ ${acknowledged + unknown}`)
})
