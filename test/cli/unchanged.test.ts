// Tests how a command names a module, and which projects have their frameworks adapted.
import { join } from 'node:path'
import t from 'tap'
import { scriptNamed } from '../../cli/script-argument.ts'
import { packScript } from '../../training/engines/pytorch/source.ts'
import { TestWorld } from './world.ts'

async function packed(project: string, script: string): Promise<{ file: string; adapts: boolean }> {
  const [code] = await packScript(join(project, script), project)
  return JSON.parse(new TextDecoder().decode(code!.content))
}

const HELPERS = {
  'def later():\n    from gradmesh.hf import Trainer\n': false,
  'import os, gradmesh as mesh\n': false,
  '# import gradmesh\nimport gradmesh_notes\n': true
}
for (const [helper, adapts] of Object.entries(HELPERS)) {
  t.test(`a script whose helper has ${JSON.stringify(helper)} is ${adapts ? 'adapted' : 'left alone'}`, async t => {
    const project = t.testdir({ 'train.py': 'import lib.helper', lib: { 'helper.py': helper }, 'other.py': 'import gradmesh' })
    t.has(await packed(project, 'train.py'), { file: 'train.py', adapts })
  })
}

t.test('only the files that a script imports count', async t => {
  const uses = 'import gradmesh\n'
  const scripts = {
    'import numpy, lib.plain': true,
    'from lib import plain': true,
    'import utils': true,
    'from lib import (\r\n  plain,  # and\r\n  ported\r\n)': false,
    '\uFEFFfrom lib.deep.up import name': false,
    'import packaged.part': false,
    'import beside': false
  }
  const project = t.testdir({
    scripts: { ...Object.fromEntries(Object.keys(scripts).map((code, index) => [`${index}.py`, code])), 'beside.py': uses },
    lib: { '__init__.py': 'from . import plain', 'plain.py': 'import lib', 'ported.py': uses, deep: { 'up.py': 'from ..ported import *' } },
    old: { 'utils.py': uses },
    src: { packaged: { '__init__.py': uses }, tool: { '__main__.py': 'from lib import ported' } }
  })
  for (const [index, [code, adapts]] of Object.entries(scripts).entries())
    t.has(await packed(project, `scripts/${index}.py`), { adapts }, code)
  t.has(await packed(project, '-m lib.plain'), { adapts: true })
  t.has(await packed(project, '-m tool'), { adapts: false })
})

t.test('a module need not be in the project', async t => {
  t.has(await packed(t.testdir({}), scriptNamed('trl.scripts.sft', true)), { file: '-m trl.scripts.sft', adapts: true })
})

t.test('a Python command is found by its name or its path, and need not be in the project', async t => {
  const long = `#!/bin/sh\n'''exec' /long/bin/python "$0" "$@"\n`
  const folder = t.testdir({ bin: { fit: '#!/env/bin/python3\n', long, shell: '#!/bin/sh\npython\n' }, loose: '#!/bin/python\n' })
  const named = (name: string) => scriptNamed(name, false, { PATH: `${folder}/absent:${folder}/bin` })
  t.same(['fit', 'long', join(folder, 'bin/fit')].map(named), ['-x fit', '-x long', '-x fit'])
  for (const other of ['shell', 'absent', join(folder, 'loose')]) t.equal(named(other), other)
  t.has(await packed(folder, named('fit')), { file: '-x fit', adapts: true })
})

t.test('-m refuses the name of a file', async t => {
  for (const command of ['train', 'verify', 'compare', 'sweep']) {
    const world = new TestWorld()
    await world.mesh(command, '-m', 'train.py').finally(() => world.close())
    t.match(world.stderr.text, /-m takes the name of a module/, command)
  }
})
