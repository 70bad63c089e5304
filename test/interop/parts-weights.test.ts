import t from 'tap'
import { findPython, runPython } from './programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'peft')

t.test('a module that is built on the meta device has the same initial values, and is never held whole', { skip }, async t => {
  const report = await runPython(python, new URL('pytorch-engine/building.py', import.meta.url), []).catch(e => `${e.stdout}${e.stderr}`)
  t.match(report, /^Ran [1-9]\d* tests[\s\S]*^OK$/m)
})
