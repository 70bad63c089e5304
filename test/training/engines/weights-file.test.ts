import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { readAnySafetensors, writeSafetensors } from '../../../training/checkpoint/safetensors.ts'
import { storeWeights } from '../../../training/engines/pytorch/weights-file.ts'

const tensor = (name: string, ...values: number[]) => ({ name, shape: [values.length], data: Float32Array.from(values) })

t.test('the weights of a job may be a file, an index of several files, or the folder of either', async t => {
  const folder = t.testdir({ single: {}, several: {} })
  const at = (name: string) => join(folder, name)
  await writeSafetensors(at('single/model.safetensors'), [tensor('a', 1, 2)])
  await storeWeights(at('single'), at('copy'))
  t.same(await readFile(at('copy')), await readFile(at('single/model.safetensors')))

  const halves = { name: 'c', shape: [1], dtype: 'BF16', data: Uint16Array.of(0x4000) }
  await writeSafetensors(at('several/1.safetensors'), [tensor('a', 1, 2), tensor('empty'), halves])
  await writeSafetensors(at('several/2.safetensors'), [tensor('b', 3)])
  const index = (map: object) => writeFile(at('several/model.safetensors.index.json'), JSON.stringify({ weight_map: map }))
  await index({ a: '1.safetensors', c: '1.safetensors', b: '2.safetensors' })
  await storeWeights(at('several'), at('merged'))
  const merged = Array.from(await readAnySafetensors(at('merged')), ([name, { dtype, data }]) => `${name} ${dtype} [${data}]`)
  t.same(merged, ['a F32 [1,2]', 'empty F32 []', 'c BF16 [2]', 'b F32 [3]'])

  const refuses = (source: string, message: RegExp) => t.rejects(storeWeights(at(source), at('refused')), { message, exitCode: 2 })
  await refuses('missing', /missing cannot be read: there is no such file/)
  await refuses('.', /has neither model.safetensors nor model.safetensors.index.json/)
  await index({ a: '3.safetensors' })
  await refuses('several', /3.safetensors cannot be read: there is no such file/)
  await index({ a: '../single/model.safetensors' })
  await refuses('several', /does not list the files of its folder/)
  await writeSafetensors(at('several/2.safetensors'), [tensor('a', 3)])
  await index({ a: '1.safetensors', b: '2.safetensors' })
  await refuses('several', /both have 'a'/)
})
