import t from 'tap'
import { findPython, runPython } from './programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'peft')

const reportOf = (name: string) =>
  runPython(python, new URL(`pytorch-engine/${name}`, import.meta.url)).catch(e => `${e.stdout}${e.stderr}`)

t.test('a module that is built on the meta device has the same initial values, and is never held whole', { skip }, async t => {
  t.match(await reportOf('building.py'), /^Ran [1-9]\d* tests[\s\S]*^OK$/m)
})

t.test('a module with streamed parameters gives the findings and the scores of the whole one', { skip }, async t => {
  t.match(await reportOf('streaming.py'), /^Ran [1-9]\d* tests[\s\S]*^OK$/m)
})
