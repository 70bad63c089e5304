import { spawnSync } from 'node:child_process'
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import type { JobSpec } from '../../../../node/service-types.ts'
import { serveHttp } from '../../../../web/index.ts'
import { prometheusMetrics } from '../../../../web/prometheus.ts'
import { FakeNode } from '../../../cli/fake-node.ts'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import { call } from '../../../web/client.ts'
import { findProgram } from '../../support/programs.ts'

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

t.test('the alert rules pass promtool and its unit tests, use metrics that exist, and have a runbook', { skip: promtool.skip }, async t => {
  const path = (name: string) => join(import.meta.dirname, '../../../..', name)
  const rules = path('deploy/prometheus-alerts.yaml')
  for (const args of [
    ['check', 'rules', rules],
    ['test', 'rules', path('test/interop/integrations/tools/prometheus-alerts.yaml')]
  ]) {
    const { status, stdout, stderr } = spawnSync(promtool.path, args, { encoding: 'utf8' })
    t.equal(status, 0, `promtool ${args[0]}`, { stdout, stderr })
  }
  const text = readFileSync(rules, 'utf8')
  const metrics = await prometheusMetrics(await new FakeNode({ stateDir: t.testdir() }).status())
  for (const name of new Set(text.match(/gradmesh_\w+/g))) t.match(metrics.text, `# TYPE ${name} `)
  const runbook = readFileSync(path('docs/deploy/alerts.md'), 'utf8')
  t.same(runbook.match(/(?<=^## ).+/gm), text.match(/(?<=alert: ).+/g))
})

t.test('a scale-down raises no alert, and a crash of the same node does', { skip: promtool.skip, timeout: 120_000 }, async t => {
  const cluster = await Cluster.create(t)
  const first = await cluster.join('first')
  const checkAlerts = async (signal: NodeJS.Signals, alerts: string[]) => {
    const second = await cluster.join('second', ['--hand-over'])
    const member = async () => (await first.client.status()).members.find(({ peer }) => peer === second.peer)
    await until('the second node to be ready', async () => {
      const found = await member()
      return found?.state === 'alive' && found.release !== undefined && Object.keys(found.labels).length === 0
    })
    second.process.kill(signal)
    await ended(second.process)
    await until('its end to be noticed', async () => (await member())?.state === 'dead')
    const { text } = await prometheusMetrics(await first.client.status())
    const samples = [...text.matchAll(/^(gradmesh_(?:member|build).*) (\d+)$/gm)]
    const exp_samples = alerts.map(name => ({ labels: `{alertname="${name}"}`, value: 1 }))
    const test = {
      interval: '1m',
      input_series: samples.map(([, series, value]) => ({ series, values: `${value}x20` })),
      promql_expr_test: [{ expr: 'count by (alertname) (ALERTS)', eval_time: '20m', exp_samples }]
    }
    const [file, rules] = [join(cluster.folder, 'alerts.json'), join(import.meta.dirname, '../../../../deploy/prometheus-alerts.yaml')]
    writeFileSync(file, JSON.stringify({ rule_files: [rules], tests: [test] }))
    const { status, stdout, stderr } = spawnSync(promtool.path, ['test', 'rules', file], { encoding: 'utf8' })
    t.equal(status, 0, signal, { stdout, stderr })
  }
  await checkAlerts('SIGTERM', [])
  await checkAlerts('SIGKILL', ['GradmeshMajorityDown', 'GradmeshMemberDown'])
})
