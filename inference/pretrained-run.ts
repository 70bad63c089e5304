/** Reads the model of a script's run from its folder `pretrained`, which says what the script's own code would otherwise have to. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { z } from 'zod'
import { InvalidParametersError, MalformedError } from '../common/index.ts'
import { describeImageModel, describeTextModel, type ModelDescription, type ModelLabels } from '../datasets/index.ts'
import { readSafetensorsMetadata } from '../training/engines/pytorch/index.ts'
import { RESULT_FILE } from '../training/names/pytorch.ts'
import { jobOfModelFolder } from './job-model-folder.ts'

/** python/gradmesh_engine/model/architecture.py writes this key into the metadata of the weights. */
const METADATA_KEY = 'gradmesh.architecture'

const size = z.int().positive()
const configSchema = z.looseObject({
  architectures: z.array(z.string()).nullish(),
  id2label: z.record(z.string(), z.coerce.string()).nullish(),
  label2id: z.record(z.string(), z.coerce.number()).nullish().catch(undefined),
  problem_type: z.string().nullish(),
  pad_token_id: z.int().nullish(),
  type_vocab_size: z.int().nullish(),
  max_position_embeddings: z.int().nullish()
})
/** `prefix` precedes the names of the model's tensors in the trained module, and `trainedAround` names some of that module's others. */
const architectureSchema = z.looseObject({
  name: z.string(),
  config: configSchema,
  prefix: z.string(),
  trainedAround: z.array(z.string()).optional()
})
const sidesSchema = z.object({ height: size.nullish(), width: size.nullish(), shortest_edge: size.nullish() })
const perChannel = z.array(z.number())
const processorSchema = z.object({
  size: sidesSchema,
  crop_size: sidesSchema.nullish(),
  do_center_crop: z.boolean().nullish(),
  crop_pct: z.number().positive().nullish(),
  do_rescale: z.boolean().default(true),
  rescale_factor: z.number().default(1 / 255),
  do_normalize: z.boolean().default(true),
  image_mean: perChannel,
  image_std: perChannel
})
/** ConvNeXt's processor crops only images that are smaller than this. */
const MIN_UNCROPPED_SIDE = 384

export type Architecture = z.infer<typeof architectureSchema>

/**
 * Returns the model of a script's run. It has a description if the folder has a tokenizer or an image processor.
 *
 * @throws InvalidParametersError if the run has no model of transformers
 */
export async function readPretrainedRun(
  folder: string
): Promise<{ architecture: Architecture; description?: ModelDescription; loss: string }> {
  const textOf = (name: string) => readFile(join(folder, 'pretrained', name), 'utf8').catch(() => undefined)
  const read = async <T>(name: string, schema: z.ZodType<T>) => parse(join(folder, 'pretrained', name), await textOf(name), schema)
  const weights = join(folder, RESULT_FILE)
  const metadata = await readSafetensorsMetadata(weights).catch(error => (error.code === 'ENOENT' ? {} : Promise.reject(error)))
  let architecture = parse(weights, (metadata as Record<string, string>)[METADATA_KEY], architectureSchema)
  // A run of release 0.3.0 has only the folder.
  const saved = architecture === undefined ? await read('config.json', configSchema) : undefined
  if (saved?.architectures?.[0] !== undefined) architecture = { name: saved.architectures[0], config: saved, prefix: '' }
  if (architecture === undefined) {
    const job = jobOfModelFolder(folder)
    const subject = job === undefined ? folder : `the model of job ${job}`
    throw new InvalidParametersError(
      `${subject} was trained by a script, which alone can run a model that is not from transformers; load its ${RESULT_FILE} in ` +
        'Python, and write an ONNX file with gradmesh.export'
    )
  }
  const { config } = architecture
  const labels = labelsOf(architecture)
  const tokenizer = await textOf('tokenizer.json')
  if (tokenizer !== undefined) {
    const limits = await read('tokenizer_config.json', z.object({ model_max_length: z.number().nullish() }))
    const maxLength = Math.min(
      ...[limits?.model_max_length, config.max_position_embeddings].map(limit => limit ?? Number.POSITIVE_INFINITY)
    )
    const text = { tokenizer, maxLength, padding: config.pad_token_id ?? undefined, typeIds: (config.type_vocab_size ?? 0) > 1 }
    return { architecture, description: describeTextModel(text, labels), loss: labels.loss }
  }
  // Processors of sound have a file of the same name.
  const processor = processorSchema.safeParse(await read('preprocessor_config.json', z.unknown())).data
  const transform = processor && transformOf(processor)
  return { architecture, loss: labels.loss, ...(transform && { description: describeImageModel(transform, labels) }) }
}

function labelsOf({ name, config }: Architecture): ModelLabels {
  // Some scripts set only `label2id`.
  const nameOf = (id: string) => Object.entries(config.label2id ?? {}).find(([, other]) => other === Number(id))?.[0]
  const names = Object.entries(config.id2label ?? { 0: 'LABEL_0', 1: 'LABEL_1' })
    .sort(([a], [b]) => Number(a) - Number(b))
    .map(([id, name]) => (name === `LABEL_${id}` ? (nameOf(id) ?? name) : name))
  if (!name.endsWith('Classification')) return { classes: names.length, loss: 'softmax-ce' }
  const isRegression = config.problem_type === 'regression' || (!config.problem_type && names.length === 1)
  const loss = isRegression ? 'mse' : config.problem_type === 'multi_label_classification' ? 'bce' : 'softmax-ce'
  const hasNames = names.some((label, index) => label !== `LABEL_${index}`)
  return { classes: names.length, loss, ...(hasNames && !isRegression && { names }) }
}

/** Returns undefined if the processor keeps the images' proportions, so that their sizes vary. */
function transformOf(processor: z.infer<typeof processorSchema>): Parameters<typeof describeImageModel>[0] | undefined {
  const { size, crop_size: crop, crop_pct: cropped } = processor
  const byte = processor.do_rescale ? 1 / processor.rescale_factor : 1
  const mean = processor.image_mean.map(value => (processor.do_normalize ? value * byte : 0))
  const values = { mean, std: processor.image_std.map(value => (processor.do_normalize ? value : 1) * byte) }
  const side = size.shortest_edge
  const whole = size.height && size.width ? { height: size.height, width: size.width } : undefined
  if (side && cropped) {
    const square = { height: side, width: side }
    return { ...values, ...square, resize: side < MIN_UNCROPPED_SIDE ? { shorterSide: Math.floor(side / cropped) } : square }
  }
  const resize = side ? { shorterSide: side } : whole
  if (resize && processor.do_center_crop && crop?.height && crop.width) return { ...values, height: crop.height, width: crop.width, resize }
  return whole && { ...values, ...whole, resize: whole }
}

function parse<T>(path: string, text: string | undefined, schema: z.ZodType<T>): T | undefined {
  try {
    return text === undefined ? undefined : schema.parse(JSON.parse(text))
  } catch (cause) {
    throw new MalformedError(`${path} does not describe a model as transformers does; fetch the run again`, { cause })
  }
}
