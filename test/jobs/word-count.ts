// A tiny kind of job that counts the words of a text file. word-count-worker.ts is its worker.
import { copyFile, mkdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { z } from 'zod'
import { processActor } from '../../actors/index.ts'
import {
  blockSchema,
  commonSpecFields,
  type JobKind,
  jobRecordCodec,
  jobRecordFields,
  parseSpec,
  type WorkerCalls
} from '../../jobs/index.ts'

const spec = z.strictObject({ ...commonSpecFields, path: z.string(), hold: z.boolean().optional() })
const record = z.object({ ...jobRecordFields, spec, text: blockSchema, lines: z.int() })

export const wordCount: JobKind<z.infer<typeof record>> = {
  name: 'word-count',
  records: jobRecordCodec(record),
  worker: processActor<WorkerCalls>('word-counter', { process: new URL('./word-count-worker.ts', import.meta.url), remote: false }),
  resultFiles: /^count\.txt$/,
  otherFiles: /^input\.txt$/,
  parseSpec: input => parseSpec(spec, input),
  async prepare(spec, { folder, addInputs }) {
    await mkdir(folder, { recursive: true })
    await copyFile(spec.path, join(folder, 'input.txt'))
    const [text] = await addInputs(['input.txt'])
    return { spec, text: text!, lines: (await readFile(spec.path, 'utf8')).split('\n').length }
  },
  describe: ({ text, lines }) => ({ epochSize: lines, inputs: [text] })
}
