// Tests how a command names a module, and which projects have their frameworks adapted.
import { join } from 'node:path'
import t from 'tap'
import { packScript } from '../../actors/training/engines/pytorch/source.ts'
import { scriptNamed } from '../../cli/script-argument.ts'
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
  t.test(`a project with ${JSON.stringify(helper)} is ${adapts ? 'adapted' : 'left alone'}`, async t => {
    const project = t.testdir({ 'train.py': '', lib: { 'helper.py': helper }, '.meshignore': 'old.py', 'old.py': 'import gradmesh' })
    t.has(await packed(project, 'train.py'), { file: 'train.py', adapts })
  })
}

t.test('a module need not be in the project', async t => {
  t.has(await packed(t.testdir({}), scriptNamed('trl.scripts.sft', true)), { file: '-m trl.scripts.sft', adapts: true })
})

t.test('-m refuses the name of a file', async t => {
  for (const command of ['train', 'verify', 'compare', 'sweep']) {
    const world = new TestWorld()
    await world.mesh(command, '-m', 'train.py').finally(() => world.close())
    t.match(world.stderr.text, /-m takes the name of a module/, command)
  }
})
