// The programs of the suite. Each takes 16 optimizer steps.
import { existsSync, readFileSync } from 'node:fs'

/** `base` has only the packages of GRADMESH_PYTHON. The others add those of their file in requirements/. */
export type EnvironmentName = 'base' | 'transformers-4' | 'transformers-5' | 'swift' | 'lightning' | 'lightning-2.5'

export interface Program {
  name: string
  environment: EnvironmentName
  /** A pattern for the one file in which the program saves its weights. */
  weights: string
  /** The installed command with its arguments. The default is the program's script. */
  command?: string
  files?: Record<string, string>
  /** Whether the job refuses the command, and names one that works. */
  isRedirected?: true
  /** Whether the job may keep the batches whole, which it must then say. */
  mayTakeTurns?: true
  /** A file like the Trainer's `trainer_state.json`, whose logs must be plain Python's too. */
  logs?: string
  /** The job must name this cause of a difference. */
  warning?: RegExp
}

const MODEL = 'out/model.safetensors'
const STATE = 'out/trainer_state.json'
const SWIFT =
  'swift sft --model llama --model_type llama --template default --dataset data/chats.json --output_dir out --torch_dtype float32 ' +
  '--lora_dropout 0 --learning_rate 1e-3 --num_train_epochs 2 --per_device_train_batch_size 4 --gradient_accumulation_steps 2 ' +
  '--use_cpu true --bf16 false --fp16 false --check_model false --report_to none'
const CHEMPROP =
  'chemprop train --data-path molecules.csv --task-type regression --output-dir out --epochs 2 --warmup-epochs 1 --batch-size 8 ' +
  '--message-hidden-dim 16 --ffn-hidden-dim 16 --pytorch-seed 0'
const MOLECULES = Array.from({ length: 80 }, (_, index) => `${'C'.repeat(1 + (index % 10))}O${'C'.repeat(index / 10)},${index % 10}\n`)
const onLightning = { environment: 'lightning', weights: 'weights.pt' } as const
const onOlderLightning = { ...onLightning, environment: 'lightning-2.5' } as const

export const PROGRAMS: Program[] = [
  { name: 'trl-dpo', environment: 'base', weights: MODEL },
  { name: 'trl-kto', environment: 'base', weights: MODEL, mayTakeTurns: true },
  { name: 'trl-grpo', environment: 'base', weights: MODEL, logs: STATE },
  { name: 'trl-reward', environment: 'base', weights: MODEL, logs: STATE },
  { name: 'mixtral', environment: 'base', weights: MODEL, logs: STATE, mayTakeTurns: true },
  { name: 'tagger', environment: 'base', weights: 'weights.pt', logs: 'logs.json' },
  { name: 't5', environment: 'base', weights: MODEL },
  { name: 'vit', environment: 'base', weights: MODEL },
  { name: 'question-answering', environment: 'base', weights: MODEL },
  { name: 'timm-mixup', environment: 'base', weights: 'weights.pt', mayTakeTurns: true },
  { name: 'setfit', environment: 'transformers-5', weights: MODEL },
  { name: 'gliner', environment: 'transformers-5', weights: 'weights.pt' },
  {
    name: 'llama-factory',
    environment: 'transformers-5',
    weights: 'out/adapter_model.safetensors',
    command: 'llamafactory-cli train train.yaml'
  },
  {
    name: 'ms-swift',
    environment: 'swift',
    weights: 'out/*/checkpoint-16/adapter_model.safetensors',
    command: SWIFT,
    isRedirected: true
  },
  { name: 'adapters', environment: 'transformers-4', weights: 'out/pytorch_adapter.bin' },
  { name: 'span-marker', environment: 'transformers-4', weights: MODEL },
  { name: 'hydra', ...onLightning },
  { name: 'neuralforecast', ...onLightning },
  { name: 'darts', ...onLightning },
  { name: 'scvi-tools', ...onLightning, mayTakeTurns: true },
  {
    name: 'chemprop',
    ...onLightning,
    weights: 'out/model_0/best.pt',
    command: CHEMPROP,
    files: { 'molecules.csv': `smiles,length\n${MOLECULES.join('')}` }
  },
  { name: 'pytorch-forecasting', ...onLightning },
  { name: 'pytorch-tabular', ...onLightning, mayTakeTurns: true },
  { name: 'gluonts', ...onLightning, weights: 'out/*.pt', warning: /MeanScaler .* default_scale/ },
  { name: 'pytorch-geometric', ...onLightning },
  { name: 'torchgeo', ...onLightning, mayTakeTurns: true },
  { name: 'lightly', ...onLightning, mayTakeTurns: true },
  { name: 'anomalib', ...onOlderLightning, mayTakeTurns: true },
  { name: 'rectools', ...onOlderLightning },
  { name: 'neuralprophet', ...onOlderLightning, isRedirected: true }
]

/** Returns the texts of a program's project by their names. */
export function filesOf({ name, environment, files }: Program): Record<string, string> {
  const helper = environment.startsWith('lightning') ? 'series.py' : 'tiny.py'
  const texts = { ...files }
  for (const [target, source] of Object.entries({ 'train.py': `${name}.py`, 'train.yaml': `${name}.yaml`, [helper]: helper })) {
    const url = new URL(`scripts/${source}`, import.meta.url)
    if (existsSync(url)) texts[target] = readFileSync(url, 'utf8')
  }
  return texts
}

export function commandsOf({ command, warning }: Program): { stock: string; job: string } {
  if (command === undefined) return { stock: 'python train.py', job: `mesh train train.py${warning ? ' --accept-differences' : ''}` }
  return { stock: command, job: `mesh train ${command.replace(' ', ' -- ')}` }
}
