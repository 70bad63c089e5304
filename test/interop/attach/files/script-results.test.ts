// A script's run with a model of transformers predicts and is served like any other run.
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { predict } from '../../../../library/index.ts'
import { startEmbedded } from '../../../../node/index.ts'
import { serveModel } from '../../../../web/serving/index.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'peft', 'pandas', 'PIL')
const TIMEOUT_MS = 1_200_000
t.setTimeout(TIMEOUT_MS)

t.test('the Python client trains scripts, whose runs take texts and images', { skip, timeout: TIMEOUT_MS }, async t => {
  const folder = t.testdir()
  process.env.PYTHONPATH = new URL('../../../../python', import.meta.url).pathname
  process.env.GRADMESH_COMMAND = new URL('../../../../cli/launcher.mjs', import.meta.url).pathname
  await runPython(python, new URL('script_results.py', import.meta.url), [folder])

  const node = await startEmbedded({ trainers: 1, device: 'cpu', python })
  t.teardown(() => node.close())
  await t.rejects(predict({ node, model: join(folder, 'image') }), /only the script can read its own data/)
  const { url, name, token, close } = await serveModel(node, join(folder, 'image'), { port: 0, replicas: 1 })
  t.teardown(close)
  const expected: number[][] = JSON.parse(readFileSync(join(folder, 'image.json'), 'utf8'))
  for (const [index, scores] of expected.entries()) {
    const headers = { authorization: `Bearer ${token}`, 'content-type': 'image/png' }
    const body = readFileSync(join(folder, `${index}.png`))
    const answer: any = await (await fetch(`${url}/v2/models/${name}/predict`, { method: 'POST', headers, body })).json()
    t.ok(Math.abs(answer.predictions[0].scores[1] - scores[1]!) < 1e-4, JSON.stringify(answer))
  }
})
