// starts processes
// `npm run test:wheel -- day` runs the README's first screen.
import { execFile } from 'node:child_process'
import { globSync } from 'node:fs'
import { promisify } from 'node:util'
import t from 'tap'
import { root } from '../../scripts/steps.ts'
import { blocksOf, commandsOf } from '../docs/markdown.ts'

t.test("the README's command for a fresh clone trains", async t => {
  t.same(commandsOf(blocksOf('README.md')[0]), ['npm run demo', 'npm test', 'pip install .'])
  const out = `${t.testdir()}/demo`
  // One epoch on little data says nothing about accuracy, which the demo checks at its full size.
  const flags = ['--data', 'digits?train=640&test=100', '--epochs', '1', '--min-accuracy', '0', '--out', out]
  const { stdout } = await promisify(execFile)('npm', ['run', 'demo', '--', ...flags], { cwd: root })
  t.match(stdout, /test accuracy/)
  t.equal(globSync('{model.onnx,metrics.jsonl}', { cwd: out }).length, 2, 'the demo leaves a model and its metrics')
})
