// starts processes
import { existsSync, readdirSync } from 'node:fs'
import t from 'tap'
import { type Host, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { SCRIPT, STEPS_PER_EPOCH, skip, startLab, TIMEOUT_MS, trains } from '../../support/two-machines.ts'

t.test('a script on two hosts with one port each survives a power cut of each, and a cut between them', { skip }, async t => {
  const { heal, a, b, flags, cut, checkResults } = await startLab(t)
  t.notMatch(await a.output('mesh train train.py --detach --name two --checkpoint-every 4', { cwd: 'project' }), /pauses/)
  await trains(a, 'together')
  for (const lost of [a, b]) {
    lost.powerOff()
    await trains(lost === a ? b : a, 'alone')
    lost.powerOn()
    await startNode(lost, flags(lost))
    await trains(lost, 'together')
  }
  await cut()
  heal()
  await trains(a, 'together', 1)
  await a.output('rm /tmp/slow && touch /tmp/end')
  await until('the results', () => existsSync(a.path('project/counts.json')), TIMEOUT_MS)
  const log = await a.output('mesh logs two')
  checkResults()
  t.match(log, /keeps branch \w+ of b.*of branch \w+ on a.* are discarded with their files/)
  t.equal(log.match(/are discarded/g)?.length, 1, 'a power cut discards nothing')
  t.comment(log.replace(/^(epoch|checkpoint) .*\n/gm, ''))
})

t.test(
  'a resumed job starts although the other host is lost before its first step, and keeps the earlier checkpoints',
  { skip },
  async t => {
    const { a, b, flags } = await startLab(t)
    const waits = 'import os, time\nopen("/tmp/.started", "w")\nwhile os.path.exists("/tmp/wait"):\n    time.sleep(0.1)\n'
    a.write({ 'project/train.py': waits + SCRIPT })
    await a.output('mesh train train.py --steps 4 --out runs/two', { cwd: 'project' })
    const [earlier] = readdirSync(a.path('project/runs/two/checkpoints'))
    for (const host of [a, b]) await host.output('rm -f /tmp/.started && touch /tmp/wait')
    const command = a.start('mesh train --resume runs/two --steps 100000', { cwd: 'project' })
    await until('the script to start', () => existsSync(b.path('/tmp/.started')), TIMEOUT_MS)
    b.powerOff()
    await a.output('rm /tmp/wait')
    await trains(a, 'alone')
    b.powerOn()
    await b.output('rm -f /tmp/wait')
    await startNode(b, flags(b))
    await trains(b, 'together')
    a.write({ '/tmp/end': '' })
    const { code, text } = await command.ended
    t.equal(code, 0, text)
    t.match(text, /continues from step 4 on a/)
    const { steps, counts } = JSON.parse(a.read('project/counts.json'))
    t.same(counts, Array(40).fill(steps / STEPS_PER_EPOCH), 'each sample was applied once in each epoch')
    t.ok(existsSync(a.path(`project/runs/two/checkpoints/${earlier}/manifest.json`)))
    t.equal((await a.output('mesh jobs')).match(/ train\.py /g)?.length, 2, 'both jobs are listed under the name of the script')
  }
)

t.test('a branch that finishes during a cut is the result of the command on the other side', { skip }, async t => {
  const { heal, a, b, cut, checkResults } = await startLab(t)
  const command = a.start('mesh train train.py --checkpoint-every 4', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  b.write({ '/tmp/end': '' })
  await until('the end on b', async () => /"state":"done"/.test(await b.output('sleep 2; mesh jobs --json')), TIMEOUT_MS)
  heal()
  const { code, text } = await command.ended
  t.equal(code, 0, text)
  checkResults()
})

t.test('a stop on one side of a cut ends both, and the branch that got further is saved', { skip }, async t => {
  const { heal, a, b, cut } = await startLab(t)
  await a.output('mesh train train.py --detach --name two', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  await a.output('mesh stop two')
  const reached = Number.parseInt(b.read('/tmp/.steps').trim().split('\n').at(-1)!, 10)
  heal()
  const stepOf = async (host: Host) => Number(/"checkpoint":"(\d+)"/.exec(await host.output('sleep 2; mesh jobs --json'))?.[1])
  for (const host of [a, b]) await until(`the result on ${host.name}`, async () => (await stepOf(host)) >= reached - 1, TIMEOUT_MS)
  await until('the files of the kept branch', () => a.read('project/last.json') === '"b"', TIMEOUT_MS)
  await a.output('mesh fetch two --out run', { cwd: 'project' })
  // A node lists an old checkpoint for another minute, and both branches share those from before the cut.
  const [fork] = JSON.parse(a.read('project/run/.branch.json')).lineage
  const steps = readdirSync(a.path('project/run/checkpoints')).map(Number)
  t.same(
    steps.filter(step => step > fork.step),
    [await stepOf(b)]
  )
})

t.test('a healthy branch is kept although a failed one got further, and the failed host joins it', { skip }, async t => {
  const { heal, a, b, cut } = await startLab(t)
  const command = a.start('mesh train train.py', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  b.write({ '/tmp/fail': '' })
  const hasState = async (state: string) => (await b.output('sleep 2; mesh jobs --json')).includes(`"state":"${state}"`)
  await until('the failure on b', () => hasState('failed'), TIMEOUT_MS)
  await b.output('rm /tmp/fail /tmp/cut')
  heal()
  await trains(b, 'together', 1)
  await a.output('rm /tmp/slow && touch /tmp/end')
  const { code, text } = await command.ended
  t.equal(code, 0, text)
  const { steps, counts } = JSON.parse(a.read('project/counts.json'))
  t.same(counts, Array(40).fill(steps / STEPS_PER_EPOCH), 'each sample was applied once in each epoch')
  t.notOk(existsSync(a.path('project/alone-b.json')))
  t.ok(await hasState('done'))
})

t.test('a host that has just given up its branch continues the other one if that host dies', { skip }, async t => {
  const { heal, a, b, cut, checkResults } = await startLab(t)
  const command = a.start('mesh train train.py', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  heal()
  await command.waitFor(/are discarded/)
  b.powerOff()
  await a.output('rm /tmp/slow /tmp/.steps && touch /tmp/end')
  const { code, text } = await command.ended
  t.equal(code, 0, text)
  t.ok(Number.parseInt(a.read('/tmp/.steps'), 10) > 40, 'it has the steps of the other branch')
  checkResults()
})
