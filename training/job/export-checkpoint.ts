import { join } from 'node:path'
import { startOf } from '../../actors/index.ts'
import { MalformedError } from '../../common/index.ts'
import { type DataFolders, DESCRIPTION_KEY, describeDataset, openInBackground } from '../../datasets/index.ts'
import { streamSafetensors } from '../checkpoint/safetensors.ts'
import { writeModel } from '../checkpoint/write-model.ts'
import { tensorsOf } from '../engines/arenas.ts'
import { openModel } from '../model/index.ts'
import { pretrainedInputsOf } from '../model/pretrained-inputs.ts'
import type { JobRecord } from './records.ts'

/** A job of the ONNX engine, and where this node may look for its data. */
export interface CheckpointedJob extends Pick<JobRecord, 'job' | 'spec' | 'fingerprint'> {
  storage: DataFolders
}

/**
 * Writes the `model.onnx` of a job that has only a checkpoint. The graph depends on the data, which is therefore opened.
 *
 * @param folder - has the job's `model/` and the checkpoint's `state.safetensors`, and receives the model
 */
export async function exportCheckpoint({ job, spec, fingerprint, storage }: CheckpointedJob, folder: string): Promise<void> {
  const pretrainedInputs = await pretrainedInputsOf(join(folder, 'model', spec.model), spec.engine)
  const data = await openInBackground(spec.data, { ...storage, locate: startOf, pretrainedInputs, isStoredUri: true })
  try {
    if (!(await data.matches(fingerprint.digest)))
      throw new MalformedError(`${spec.data} on this node differs from the data of job ${job}, so its checkpoint cannot be made a model`)
    const { graph, training } = await openModel({ spec, data }, join(folder, 'model'))
    const { layout, state: statistics } = training
    const values = new Float32Array(layout.total + statistics.total)
    await streamSafetensors(join(folder, 'state.safetensors'), async file => {
      for (const { name, shape, offset } of tensorsOf({ layout, statistics })) {
        if (file.tensors.get(name)?.shape.join() !== shape.join())
          throw new MalformedError(`the checkpoint of job ${job} has no tensor ${name} of the shape [${shape.join(', ')}]`)
        for await (const chunk of file.chunks(name)) values.set(chunk.values, offset + chunk.offset)
      }
    })
    const metadata = { job, data: spec.data, [DESCRIPTION_KEY]: JSON.stringify(describeDataset(data, spec.loss)) }
    await writeModel(folder, [graph, layout, values, metadata, { layout: statistics, values: values.subarray(layout.total) }])
  } finally {
    await data.close()
  }
}
