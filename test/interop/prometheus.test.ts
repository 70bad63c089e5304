import { spawnSync } from 'node:child_process'
import t from 'tap'
import type { JobSpec } from '../../actors/training/service-types.ts'
import { serveHttp } from '../../web/index.ts'
import { FakeNode } from '../cli/fake-node.ts'
import { call } from '../web/client.ts'
import { findProgram } from './programs.ts'

const promtool = findProgram('promtool')

t.test('/metrics passes promtool, also with an unusual job name and a diverged loss', { skip: promtool.skip }, async t => {
  const node = new FakeNode({ stateDir: t.testdir() })
  const server = await serveHttp(node, { port: 0 })
  t.teardown(() => server.close())
  const scrape = async () => {
    const { text, headers } = await call(server, '/metrics')
    t.match(headers['content-type'], /^text\/plain; version=0\.0\.4/)
    const { status, stderr } = spawnSync(promtool.path, ['check', 'metrics'], { input: text, encoding: 'utf8' })
    t.same({ status, stderr }, { status: 0, stderr: '' })
    return text
  }
  t.match(await scrape(), 'gradmesh_members{state="alive"} 2\n')
  await node.submit({ name: 'a "b"\n\\c' } as JobSpec)
  const status = await node.job('job-1')
  node.job = async () => ({ ...status, loss: Number.NaN })
  t.match(await scrape(), `${String.raw`gradmesh_job_samples_total{job_id="job-1",job_name="a \"b\"\n\\c"}`} 1088\n`)
})
