// starts processes
import { join } from 'node:path'
import t from 'tap'
import { embed, type TrainOptions, train } from '../../index.ts'

t.setTimeout(300_000)
const folder = t.testdir()
process.env.XDG_STATE_HOME = folder
const node = await embed({ trainers: 1, device: 'cpu' })
t.teardown(() => node.close())

async function run(options: TrainOptions) {
  const warnings: string[] = []
  const { job, out } = await train({ node, onWarning: warning => warnings.push(warning), ...options })
  return { out, warnings, options: (await node.job(job)).spec.strategyOptions ?? {} }
}

const small = { model: 'mlp?hidden=4', data: 'digits?train=80&test=10', batch: 2, epochs: 1, lr: 0.001 }

t.test('a short job warns of its shorter rounds and of weak defaults, and its resumed run keeps its options', async t => {
  const first = await run({ ...small, strategy: 'slowmo', out: join(folder, 'short') })
  t.same(first.options, { h: 2, alpha: 1, beta: 0 })
  t.match(first.warnings, [/slowmo trains .* clearly worse/, /only 40 steps, so it uses h=2/])
  t.same(await run({ resume: first.out, epochs: 2 }), { ...first, warnings: [] })
})

t.test('a run with the usual rounds keeps them, even if it resumes as a short job', async t => {
  const first = await run({ ...small, strategy: 'local-sgd', epochs: 4, out: join(folder, 'long') })
  t.same([first.options, first.warnings], [{}, []])
  t.same((await run({ resume: first.out, epochs: 5, batch: 8 })).options, {})
})
