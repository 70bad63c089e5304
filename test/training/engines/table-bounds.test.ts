import t from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import { feedsOf } from '../../../training/engines/feeds.ts'
import { openModel } from '../../../training/model/open.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { defaults } from '../../processes/defaults.ts'

t.test('a token id beyond the table is refused before the batch reaches a device', async t => {
  const spec = resolveSpec({ ...defaults, model: 'gpt-nano', batch: 2, data: 'fables?train=4&test=1' })
  const data = await openDataset(spec.data)
  const model = await openModel({ spec, data, block: 1, portable: true }, t.testdir())
  const withId = async (id: number) => {
    const batch = await data.train.load([0, 1])
    Object.values(batch.inputs)[0].data[70] = id
    return () => feedsOf(model, 0, { ...batch, epoch: 0 })
  }
  const entries = data.classes
  for (const id of [entries - 1, -entries]) t.doesNotThrow(await withId(id))
  for (const id of [entries, -entries - 1]) {
    const message = new RegExp(
      `training batch of 2 samples: in Gather node '.+', index ${id} is out of range for a table of ${entries} entries`
    )
    t.throws(await withId(id), { name: 'InvalidParametersError', message })
  }
})
