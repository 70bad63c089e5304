// A script's code at the end of a round sees the merged model, on simulated and on real trainers. The reference is plain PyTorch.
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { scriptWorkload, simulate, strategyNamed } from '../../../../experiments/simulator/index.ts'
import { OpenedScript } from '../../../../training/simulation.ts'
import { Cluster, Watch } from '../../../processes/cluster.ts'
import { mesh, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip, timeout: 900_000 }
t.setTimeout(2 * options.timeout)

const OUTER = { 'outer-lr': 0.7, 'outer-momentum': 0.6 }
const STRATEGIES: Record<string, Record<string, number>> = {
  diloco: { h: 4, ...OUTER },
  'local-sgd': { h: 4 },
  bmuf: { h: 4, 'block-momentum': 0.5 },
  slowmo: { h: 4 },
  sparseloco: { h: 4, density: 1, bits: 32, 'outer-lr': 0.8 },
  'streaming-diloco': { h: 4, fragments: 2, delay: 0, ...OUTER }
}
const ROUND_ENDS = [4, 8, 12, 16]

/** For each strategy and each end of a round: the weights of both replicas. */
const reference: Record<string, Record<number, number[][]>> = skip
  ? {}
  : JSON.parse(execFileSync(python, ['-B', script('rounds_reference.py'), ...Object.keys(STRATEGIES)]).toString())

type Logged = Map<number, Record<string, number>>

/** Either replica may be the main one. */
function follows(t: Test, logged: Logged, name: string, steps = ROUND_ENDS): void {
  const error = Math.min(...[0, 1].map(rank => errorOf(logged, name, rank, steps)))
  t.ok(error < 1e-5, `the weights after the steps ${steps} are off by ${error}`)
}

function errorOf(logged: Logged, name: string, rank: number, steps: number[]): number {
  return Math.max(...steps.flatMap(step => reference[name][step][rank].map((value, i) => Math.abs(value - logged.get(step)![`w${i}`]))))
}

async function simulated(name: string, scriptArgs: string[] = []) {
  const spec = { model: script('rounds.py'), project: script('.'), scriptArgs, seed: 1, strategy: name, strategyOptions: STRATEGIES[name] }
  const opened = await OpenedScript.open({ spec, python })
  const strategy = strategyNamed(name)
  const workload = scriptWorkload({ script: opened, strategy, hasChurn: false })
  const logged: Logged = new Map()
  const merged: number[] = []
  const result = await simulate({
    ...{ workload, strategy, options: STRATEGIES[name], trainers: 2, batch: 6, budget: opened.samples, computeMs: 10, seed: 1 },
    onLogged(values, { updates, isMerged }) {
      if (!('w0' in values)) return
      logged.set(updates, values)
      if (isMerged) merged.push(updates)
    }
  }).finally(() => workload.close())
  return { logged, merged, result }
}

for (const name of Object.keys(STRATEGIES)) {
  t.test(`a simulated script sees each merge of ${name}`, { ...options }, async t => {
    const { logged, merged } = await simulated(name)
    follows(t, logged, name)
    t.same(merged, name === 'streaming-diloco' ? [16] : ROUND_ENDS, 'the report learns which values are those of equal replicas')
  })
}

t.test('a simulated script can stop right after a merge', { ...options }, async t => {
  const { logged, result } = await simulated('diloco', ['--stop-at', '8'])
  follows(t, logged, 'diloco', [4, 8])
  t.match(result, { samples: 96, incomplete: false, deadlocked: false })
})

t.test('on real trainers', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const node = await cluster.join('a', ['--python', python, '--cpus', '2'])
  const train = async (name: string, flags: string, ...args: string[]) => {
    const given = Object.entries(STRATEGIES[name]).map(option => `--strategy-option ${option.join('=')}`)
    const all = `--node ${join(cluster.folder, 'a')} --json --detach --log-every 1 --strategy ${name} ${given.join(' ')} ${flags}`
    const { output } = await mesh(cluster, ['train', script('rounds.py'), ...all.split(' '), '--', ...args])
    const job = /"job":"(\w+)"/.exec(output)![1]
    const watch = new Watch(node.client, job)
    await watch.over
    const log = watch.events.flatMap(event => (event.type === 'log' ? event.message : [])).join('\n')
    const status = await node.client.job(job)
    if (status.state !== 'done') throw new Error(log)
    const rows = watch.events.flatMap(event => (event.type === 'values' && 'w0' in event.values ? [event] : []))
    return { logged: new Map(rows.map(({ step, values }) => [step, values])) as Logged, status, log }
  }

  for (const name of ['diloco', 'sparseloco', 'streaming-diloco']) {
    await t.test(`a script sees each merge of ${name}`, { ...options }, async t => {
      follows(t, (await train(name, '--trainers 2')).logged, name)
    })
  }

  await t.test('a script that stops after a merge has the score of the merged model', { ...options }, async t => {
    const { status } = await train('diloco', '--trainers 2', '--stop-at', '8')
    t.equal(status.score?.step, 8)
    t.ok(Math.abs(status.score!.value - Math.hypot(...reference.diloco[8][0])) < 1e-5)
  })

  await t.test('a script that waits for a lost trainer sees the merge of those that are left', { ...options }, async t => {
    const { logged, log } = await train('diloco', '--trainers 2', '--kill-at', '8', '--marker', join(cluster.folder, 'killed'))
    t.match(log, '24 samples of the steps 5 to 8 were lost')
    const error = Math.min(...[0, 1].map(rank => errorOf(logged, `survivor ${rank}`, rank, [4, 8])))
    t.ok(error < 1e-5, `the weights are off by ${error}`)
  })

  await t.test('it repeats the round with --repeat-rounds', { ...options }, async t => {
    const marker = join(cluster.folder, 'killed-again')
    const { status, log } = await train('diloco', '--trainers 2 --repeat-rounds', '--kill-at', '8', '--marker', marker)
    t.match(log, 'repeating the local steps 5 to 8')
    t.equal(status.score?.step, 16)
  })

  await t.test('nodes that are workers see each merge too', { ...options }, async t => {
    await cluster.join('b', ['--python', python, '--cpus', '2'])
    await cluster.members(2)
    follows(t, (await train('diloco', '--trainers 4 --worker node')).logged, 'diloco')
  })
})
