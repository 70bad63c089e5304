// starts processes
import { globSync } from 'node:fs'
import t from 'tap'
import { root } from '../../scripts/steps.ts'
import { runPage } from './pages.ts'

const SMALL_DIGITS = 'digits?train=640&test=100'

/** Trains for one epoch on little data. That says nothing about accuracy, which the demo checks at its full size. */
function shrink(code: string): string | undefined {
  // CI runs these two itself.
  if (code === 'npm test' || code === 'npm ci') return undefined
  if (code === 'npm run demo')
    return `npm --prefix '${root}' run demo -- --data '${SMALL_DIGITS}' --epochs 1 --min-accuracy 0 --out "$PWD/runs/demo"`
  // The README says to run this command in each of three terminals.
  if (code.startsWith('npx mesh join ')) return [code, code, code].join('\n')
  return code
    .replace(/(--data |data: )'?digits'?(?=[\s,]|$)/g, `$1'${SMALL_DIGITS}'`)
    .replace(/(--epochs |epochs: )\d+/g, (_, option) => `${option}1`)
}

t.test('the commands and programs of the README work in order', async t => {
  const { folder, printed } = await runPage(t, 'README.md', { rewrite: shrink })
  t.match(printed.get('npm run demo'), /test accuracy/)
  t.equal(globSync('runs/demo/{model.onnx,metrics.jsonl}', { cwd: folder }).length, 2, 'the demo leaves a model and its metrics')
  const training = [...printed].filter(([command]) => command.startsWith('npx mesh train')).map(([, output]) => output)
  t.match(training.join(), /3 trainers/, 'a job runs on the three nodes')
})
