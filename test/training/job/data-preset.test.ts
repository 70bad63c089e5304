// starts threads
import { readFileSync } from 'node:fs'
import t from 'tap'
import type { Submission } from '../../../jobs/index.ts'
import { inspectData } from '../../../training/job/data.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { traitsOf } from '../../../training/strategies/index.ts'
import { defaults } from '../../processes/defaults.ts'

t.test('a job stores its preset where an option would change it, and a resumed run keeps the one that it had', async t => {
  const image = (i: number) => ({ 'x.png': readFileSync(new URL(`../../datasets/recorded/grey-${i}.png`, import.meta.url)) })
  const folder = t.testdir({ train: { a: image(0), b: image(1) }, test: { a: image(2) } })
  const inspect = async (data: string, resumed?: { dataUri: string }) => {
    const given = resolveSpec({ ...defaults, model: 'mlp', batch: 1, data })
    const submission: Submission = { folder, workers: 1, warnings: [], requires: [], details: {}, addInputs: async () => [] }
    const { spec, fingerprint } = await inspectData(given, traitsOf(given), submission, {}, resumed)
    return [spec.data, fingerprint.shape]
  }
  const [plain, skipping] = [`images:${folder}`, `images:${folder}?skip-bad=1`]
  t.strictSame(await inspect(plain), [plain, [3, 8, 8]])
  t.strictSame(await inspect(skipping), [`${skipping}&preset=classic`, [3, 8, 8]])
  t.strictSame(await inspect(skipping, { dataUri: skipping }), [skipping, [1, 8, 8]], 'a run of 0.2.0')
})
