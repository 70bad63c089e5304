import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Cluster, ended, until, Watch } from '../../../processes/cluster.ts'
import { isRunning } from '../../../processes/liveness.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const project = fileURLToPath(new URL('../../fixtures/scripts', import.meta.url))

t.test("a script's checkpoints survive a preemption, a node that stops, too few nodes and a stop", { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const start = (name: string) => cluster.join(name, ['--python', python])
  const a = await start('a')
  const [b, c] = await Promise.all([start('b'), start('c')])
  await cluster.members(3)
  const submit = async (more: object) => (await a.client.submit({ kind: 'script', project, script: 'counter.py', ...more } as never)).job
  const job = await submit({ nnodes: { min: 2, max: 3 }, args: ['--save-on-sigterm'] })
  const watch = new Watch(a.client, job)
  const logs = () => watch.events.flatMap(e => (e.type === 'log' ? [e.message] : []))
  let seen = 0
  /** Waits until all ranks have started and rank 0 has saved, and returns what they printed. */
  const restarted = async (world: number): Promise<string[]> => {
    const starts = () =>
      logs()
        .slice(seen)
        .filter(line => line.includes(`world ${world} found`))
    await until(`${world} ranks to start`, () => starts().length >= world)
    await until('a snapshot', () => logs().findLastIndex(line => /^saved/.test(line)) > logs().findLastIndex(line => / found /.test(line)))
    const printed = starts().slice(-world)
    seen = logs().length
    return printed
  }
  const waits = (pattern: RegExp) => until(`the job to wait`, async () => pattern.test((await a.client.job(job)).message ?? ''))
  const pids = (await restarted(3)).flatMap(line => line.split(' ').slice(-2).map(Number))

  const urgent = await submit({ nnodes: { min: 3, max: 3 }, priority: 9 })
  await waits(/waits for its share/)
  await until('the ranks and their children to end', () => !pids.some(isRunning))
  await a.client.stop(urgent)
  for (const line of await restarted(3)) t.match(line, "{'large': '01234567890123456789', 'starts': '0001', 'terminated': 'yes'}")

  c.process.kill('SIGTERM')
  for (const line of await restarted(2)) t.match(line, "'starts': '0002'")
  await ended(c.process)

  b.process.kill('SIGTERM')
  await ended(b.process)
  await waits(/waits for 2 nodes: this mesh has 1/)
  await start('d')
  for (const line of await restarted(2)) t.match(line, "'starts': '0003'")

  await a.client.stop(job)
  t.match(await a.client.job(job), { state: 'stopped', message: 'stopped' })
  const out = join(cluster.folder, 'out')
  await ended(cluster.command(['fetch', '--node', join(cluster.folder, 'a'), job, '--out', out]).child)
  t.equal(readFileSync(join(out, 'starts'), 'utf8'), '0004')
  t.equal(readFileSync(join(out, 'large'), 'utf8'), '0123456789'.repeat(1_000_000))
  t.notMatch(logs().join('\n'), /torn|restart \d of/)
})
