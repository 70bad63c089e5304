import { mkdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { mesh, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 90_000
t.setTimeout(4 * TIMEOUT_MS)

t.test('nodes with another checkout of a library change no result, and are named', { skip, timeout: 4 * TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const checkOut = (name: string, change: string) => {
    mkdirSync(at(`lab-${name}`), { recursive: true })
    writeFileSync(at(`lab-${name}/labtools.py`), `LARGEST = FACTOR = POINTS = 1\n${change}\n`)
  }
  const start = (name: string, change: string) => {
    checkOut(name, change)
    return cluster.join(name, ['--python', python], { address: '127.0.0.1', enter: [], env: { PYTHONPATH: at(`lab-${name}`) } })
  }
  const train = (...flags: string[]) =>
    mesh(cluster, ['train', script('own_library.py'), '--node', at('original'), '--log-every', '1', ...flags, '--', at('slow')])
  const first = await start('original', '')
  await start('metric', 'del LARGEST')
  await cluster.members(2)

  const refused = await train('--trainers', '2', '--out', at('run'))
  t.not(refused.code, 0)
  t.match(refused.output, /labtools has other code on \S+\/metric .*LARGEST.*needs 2 devices and cannot start without cpu:0 on \S+\/metric/)

  checkOut('metric', 'POINTS = 3')
  writeFileSync(at('slow'), '')
  const job = /"job":"(\w+)"/.exec((await train('--json', '--detach')).output)?.[1] ?? ''
  const watch = new Watch(first.client, job)
  const warnings = () => watch.events.flatMap(event => (event.type === 'log' && event.level === 'warn' ? event.message : []))
  const about = (text: string) => warnings().filter(warning => warning.includes(text))
  await watch.event('a step', event => event.type === 'metrics')
  await Promise.all([start('loss', 'FACTOR = 2'), start('data', 'LARGEST = 2')])
  await until('both joiners to stay out', () => about('stays out').length >= 2, TIMEOUT_MS)
  rmSync(at('slow'))
  await watch.over

  t.match(await first.client.job(job), { state: 'done' }, 'the script has checked each validation')
  t.equal(watch.generations().at(-1), 2, 'the node with the other metric has trained')
  t.match(about('/metric'), [/^labtools has other code on .*validations leave that node out/])
  t.match(about('gradient of the same'), [/^labtools has other code on \S+\/loss .*stays out/])
  t.match(about('other samples'), [/^labtools has other code on \S+\/data .*stays out/])
  t.notMatch(watch.events.flatMap(event => (event.type === 'generation' ? event.reason : [])).join(), /lost/)
})
