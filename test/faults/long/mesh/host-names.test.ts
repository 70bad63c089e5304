// starts processes
// What the commands print when a host dies during a job.
import { once } from 'node:events'
import t from 'tap'
import { Network, networkUnavailable } from '../../../hosts/index.ts'
import { BACKGROUND_BATCH_TIME_MS, Cluster, jsonLines, spec, until, Watch } from '../../../processes/cluster.ts'

t.setTimeout(240_000)

t.test('a dead host is named by hostname and address, and can be revoked by that name', { skip: networkUnavailable() }, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  const a = await cluster.join('a', [], network.addHost('alpha'))
  const b = await cluster.join('b', [], network.addHost('beta'))
  await cluster.members(2)
  const mesh = async (...args: string[]): Promise<string> => {
    const { child, output } = cluster.command([...args, '--node', `${cluster.folder}/a`])
    await once(child, 'close')
    t.equal(child.exitCode, 0, `mesh ${args[0]} succeeds`)
    return output()
  }
  const { job } = await a.client.submit(spec({ data: 'digits?train=400&test=8', trainers: 2, epochs: 1000 }))
  const watch = new Watch(a.client, job)
  await until('the job to train', () => watch.step() > 0)
  await b.kill()
  const paused = await watch.event('the job to pause', event => event.type === 'paused' && event.missing.length > 0)
  t.match(paused, { missing: [b.peer], message: /beta \(10\.77\.0\.2\)/ }, 'the key keeps the id and the message names the host')

  const [status, actors, logs] = await Promise.all([mesh('status'), mesh('actors'), mesh('logs', job, '--no-follow')])
  t.match(status, /^beta \(10\.77\.0\.2\) +(dead|suspect) +\d+\.\d+\.\d+/m)
  t.same(
    status.split('\n').filter(line => line.length > 80),
    []
  )
  const logged = jsonLines(a.output()).filter(record => record.type === 'log')
  const messages = logged.map(({ component, message }) => `${component} ${message}`).join('\n')
  t.match(messages, /beta \(10\.77\.0\.2\)/)
  for (const text of [status, actors, logs, messages]) t.notMatch(text, /12D3KooW/)
  t.match(await mesh('revoke', 'beta'), /^beta \(10\.77\.0\.2\) is no longer a member/)
})
