import { InvalidParametersError } from '../../common/index.ts'
import type { Matrix } from '../simulator/index.ts'

/** The properties of a model that planning needs. */
export interface PlannedModel {
  name: string
  parameters: number
  /** Samples per step on one trainer. */
  batch: number
  /** The time of one trainer's forward and backward pass, without communication. */
  stepMs: number
  /** The origin of `stepMs`, which is listed among the plan's assumptions. */
  source: string
  /** The matrices among the parameters, for codecs such as PowerSGD. @default none */
  matrices?: readonly Matrix[]
  /** A table of tokens, whose gradient is completed last. If the output layer is tied to it, the backward pass also starts with it. */
  embedding?: { parameters: number; isTied: boolean } | undefined
  /** The number of values of one sample that cross a cut between two blocks. */
  activations?: number | undefined
}

const gpu = 'an estimate for one V100-class GPU in float32'
const measured = 'measured on one CPU core'

/** The parameter counts are exact. The step times are assumptions, which `--step-ms` overrides. */
export const plannedModels: readonly PlannedModel[] = [
  { name: 'resnet50', parameters: 25_557_032, batch: 64, stepMs: 180, source: gpu },
  { name: 'resnet18', parameters: 11_689_512, batch: 64, stepMs: 65, source: gpu },
  { name: 'vgg16', parameters: 138_357_544, batch: 32, stepMs: 140, source: gpu },
  { name: 'alexnet', parameters: 60_965_224, batch: 256, stepMs: 140, source: gpu },
  { name: 'mobilenet-v2', parameters: 3_504_872, batch: 64, stepMs: 80, source: gpu },
  {
    name: 'bert-base',
    parameters: 109_482_240,
    batch: 32,
    stepMs: 220,
    source: `${gpu}; a sample is a sequence of 128 tokens`,
    embedding: { parameters: 30_522 * 768, isTied: false },
    activations: 128 * 768
  },
  {
    name: 'gpt2',
    parameters: 124_439_808,
    batch: 8,
    stepMs: 500,
    source: `${gpu}; a sample is a sequence of 1,024 tokens`,
    embedding: { parameters: 50_257 * 768, isTied: true },
    activations: 1024 * 768
  },
  {
    name: 'llama2-7b',
    parameters: 6_738_415_616,
    batch: 32,
    stepMs: 13_250,
    source: 'an estimate for a GPU that sustains 100 TFLOP/s; a sample is a sequence of 1,024 tokens',
    embedding: { parameters: 32_000 * 4096, isTied: false },
    activations: 1024 * 4096
  },
  { name: 'lenet', parameters: 431_080, batch: 64, stepMs: 25.5, source: measured },
  { name: 'mlp', parameters: 1_863_690, batch: 64, stepMs: 15, source: measured },
  { name: 'cifar10-quick', parameters: 145_578, batch: 64, stepMs: 121, source: measured }
]

/** @throws InvalidParametersError that lists the known names */
export function plannedModel(name: string): PlannedModel {
  const model = plannedModels.find(m => m.name === name)
  if (model !== undefined) return model
  throw new InvalidParametersError(
    `planning knows no model '${name.slice(0, 60)}'; choose one of ${plannedModels.map(m => m.name).join(', ')}, or give --parameters, --batch and --step-ms`
  )
}
