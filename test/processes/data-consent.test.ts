// starts processes
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from './cluster.ts'
import { defaults } from './defaults.ts'

t.test("a node reads a job's path only for its own user, unless it allows that", async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const table = join(cluster.folder, 'table.csv')
  writeFileSync(table, ['x,target', ...Array.from({ length: 16 }, (_, i) => `${i},${i < 8 ? 'low' : 'high'}`)].join('\n'))
  const { client } = await cluster.join('submitter')
  // A state folder that is not beside the submitter's stands for another user or machine.
  await cluster.join('sibling', ['--label', 'is=sibling'])
  await cluster.join('a/closed', ['--label', 'is=closed'])
  await cluster.join('b/open', ['--label', 'is=open', '--allow-data'])
  await cluster.members(4)
  const submit = async (is: string, shareData = false): Promise<string> => {
    const spec = { ...defaults, model: 'mlp?hidden=2', data: `${table}?label=target`, batch: 8, where: { is }, shareData }
    return (await client.submit(spec)).job
  }
  const outcome = (job: string): Promise<string> =>
    until(`job ${job} to end`, async () => {
      const { state } = await client.job(job)
      return ['done', 'failed'].includes(state) ? state : undefined
    })

  const refused = await submit('closed')
  const { events } = new Watch(client, refused)
  const refusal = await until('the refusal', () => events.find(event => /data roots/.test(JSON.stringify(event))))
  t.match(JSON.stringify(refusal), /table.csv' is outside this node's data roots.*--data-root.*--share-data/)
  t.notOk(events.some(event => event.type === 'metrics'))
  await client.stop(refused)

  const jobs = [await submit('closed', true), await submit('sibling'), await submit('open')]
  t.same(await Promise.all(jobs.map(outcome)), ['done', 'done', 'done'])
})
