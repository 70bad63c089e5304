import t from 'tap'
import { findPython, runPython } from './programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'peft')

t.test('the stages of a model give its gradients, and cuts that would not are refused', { skip }, async t => {
  const report = await runPython(python, new URL('pytorch-engine/cuts.py', import.meta.url), []).catch(e => `${e.stdout}${e.stderr}`)
  t.match(report, /^Ran [1-9]\d* tests[\s\S]*^OK$/m)
})
