// The parts of the PyTorch engine that need no Python. test/interop has the rest.
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { PassThrough } from 'node:stream'
import t from 'tap'
import { PytorchModel } from '../../../inference/pytorch-model.ts'
import { jobSpec } from '../../../library/job-spec.ts'
import { withModelDefaults } from '../../../library/prepare-run.ts'
import { PythonOutput } from '../../../training/engines/pytorch/output.ts'
import { checkSignature, readSignature, writeSignature } from '../../../training/engines/pytorch/signature.ts'
import { packSource, unpackSource } from '../../../training/engines/pytorch/source.ts'
import { engineNamed } from '../../../training/engines/registry.ts'
import { trainingKind } from '../../../training/job/kind.ts'
import { codeFileName } from '../../../training/names/pytorch.ts'

t.test('a model travels with the modules that it imports and the files that it includes, and with nothing else', async t => {
  const code = [
    '\uFEFFimport os, a as x, b.c  # import secret',
    'from pack.deep import (\r\n  y,\r\n)',
    'from . import (d,  # a comment\n  e)',
    'include = [\n  "config.json",  # "secret.py"\n  \'./words\',\n]',
    'def make():\n  try: import late\n  except ImportError: pass'
  ].join('\r\n')
  const folder = t.testdir({
    src: {
      ...{ 'net.py': code, 'a.py': 'import net, größe', 'größe.py': '', 'd.py': '', 'e.py': '', 'late.py': '', 'secret.py': '' },
      ...{ 'config.json': '{}', '.env': '', b: { 'c.py': '' }, words: { 'a b.txt': '', '.hidden': '' } },
      pack: { '__init__.py': 'from .secret import z', 'secret.py': '', 'big.bin': '', deep: { 'more.py': '' } }
    }
  })
  const packed = await packSource(join(folder, 'src/net.py:make'))
  const names = JSON.parse(Buffer.from(packed).toString()).files.map(([name]: string[]) => name)
  const packages = ['b/c.py', 'pack/__init__.py', 'pack/secret.py', 'pack/deep/more.py']
  t.same(names.sort(), ['net.py', 'a.py', 'größe.py', 'd.py', 'e.py', 'late.py', 'config.json', 'words/a b.txt', ...packages].sort())
  const stored = join(folder, codeFileName('src/net.py'))
  t.equal(codeFileName(stored), 'net.py.json')
  await writeFile(stored, packed)
  t.same(await packSource(stored), packed, 'a resumed run uses the packed code as it is')
  const [first, second] = await Promise.all([unpackSource(stored), unpackSource(stored)])
  t.same(first, second)
  t.match(first, { file: 'net.py', builder: 'make', cwd: join(folder, 'src') })
  t.equal(await readFile(join(first.source, 'net.py'), 'utf8'), code)
})

t.test('missing files and paths outside the folder are refused', async t => {
  const escaping = JSON.stringify({ version: 1, file: 'net.py', builder: 'build', origin: '/', files: [['../net.py', '']] })
  const folder = t.testdir({ 'a.py': 'include = ["gone.txt"]', 'b.py': 'include = ["../x"]', escaping, 'net.onnx': 'x' })
  await t.rejects(packSource(join(folder, 'none.py')), { exitCode: 2, message: /none\.py cannot be read: there is no such file/ })
  await t.rejects(packSource(join(folder, 'a.py')), /gone\.txt cannot be read/)
  await t.rejects(packSource(join(folder, 'b.py')), /outside its folder/)
  await t.rejects(packSource(join(folder, 'net.onnx')), /net\.onnx is not a PyTorch model/)
  for (const name of ['escaping', 'net.onnx']) await t.rejects(unpackSource(join(folder, name)), /is not a PyTorch model/)
})

t.test('a node or a command without --python refuses a PyTorch model', async t => {
  const { engine, ...spec } = jobSpec(withModelDefaults({ model: 'net.py:build' }, '/code'), '/code')
  t.same([engine, spec.model, spec.data], ['pytorch', '/code/net.py:build', 'python:train_dataset'])
  t.throws(() => trainingKind({ data: {} }).parseSpec(spec), /needs --python; start the nodes with mesh join --python,/)
  await t.rejects(engineNamed('pytorch'), /start it with --python/)
  const run = { code: 'code', weights: 'weights', settings: { seed: 1 } }
  await t.rejects(
    PytorchModel.open({ python: undefined, run, spec: { task: 'test' }, ownData: true, provider: 'cpu', threads: 1 }),
    /--python/
  )
})

t.test('a trainer whose code builds another model than the submitting node does not train', async t => {
  const folder = t.testdir()
  await writeSignature(folder, { layout: 'a', frozenSum: 100 })
  const wanted = await readSignature(folder)
  t.doesNotThrow(() => checkSignature('net.py', wanted, { layout: 'a', frozenSum: 100.0001 }))
  t.throws(() => checkSignature('net.py', wanted, { layout: 'b', frozenSum: 100 }), /other parameters/)
  t.throws(() => checkSignature('net.py', wanted, { layout: 'a', frozenSum: 101 }), /other values for its frozen parameters/)
})

t.test('a flood of output is cut and counted, and a traceback still gets through', async t => {
  const stream = new PassThrough()
  const logged: Record<string, string[]> = { info: [], warn: [], error: [] }
  const output = new PythonOutput([stream], { log: (level, lines) => logged[level].push(...lines) })
  stream.emit('data', 'half ')
  stream.emit('data', `a line\n${'more\n'.repeat(2999)}`)
  t.equal(output.explain('it failed', 'Traceback\n  here\n'), 'it failed')
  t.same([logged['info'][0], logged['info'].length, logged['error']], ['half a line', 1100, ['Traceback', '  here']])
  t.match(logged['warn'], [/^1900 lines/])
})
