// starts processes
import { once } from 'node:events'
import { createServer, type Server } from 'node:net'
import t from 'tap'
import { Cluster, spec, Watch } from './cluster.ts'

/** Occupies the first port of a range that other programs rarely use. */
async function holdPort(): Promise<{ server: Server; port: number }> {
  for (;;) {
    const port = 20_000 + Math.floor(Math.random() * 10_000)
    const server = createServer().listen(port, '127.0.0.1')
    const held = await once(server, 'listening').catch(() => undefined)
    if (held !== undefined) return { server, port }
  }
}

t.test("trainers find a free port within --bulk-ports, despite other trainers' data connections and other programs", async t => {
  const { server, port } = await holdPort()
  t.teardown(() => server.close())
  const cluster = await Cluster.create(t)
  const { client } = await cluster.join('a', ['--cpus', '3', '--bulk-ports', `${port}-${port + 11}`])
  for (const trainers of [2, 1]) {
    // The job outlasts the test, so its data connections are open when the second job's trainer starts.
    const { job } = await client.submit(spec({ trainers, epochs: 1000 }))
    const watch = new Watch(client, job)
    await watch.event(`a job of ${trainers} to train`, e => e.type === 'metrics')
    const failures = watch.events.filter(e => e.type === 'log' && e.level === 'warn')
    t.same(failures, [], 'no trainer had to be started again')
  }
})
