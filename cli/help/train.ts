// The three forms of the help of `mesh train`: one screen for a first job, the flags that a script takes, and all flags by the kind of job.
import type { Command, Help, Option } from 'commander'
import { appliesTo, type Declarations } from '../../common/options/index.ts'
import { wrap } from '../../common/text/index.ts'
import { isScriptName } from '../../training/names/pytorch.ts'
import { asksForAll, COLUMNS, row } from './layout.ts'

const FLAG_COLUMNS = 29

const EXAMPLES = `Usage: mesh train [options] [script] [-- args...]

Trains on the mesh of this machine's node, or without a node on this machine.
A script uses Hugging Face's Trainer, Lightning or gradmesh.attach().

Examples:
  mesh train train.py -- --lr 0.001       a script with its own arguments
  mesh train train.py --share data        also send a folder to the nodes
  mesh train --resume runs/first          continue a run
  mesh train --model lenet --data digits  a model without a script`

const FIRST_FLAGS = ['share', 'env', 'requirements', 'trainers', 'balance', 'strategy', 'name', 'out', 'resume', 'detach', 'json']

const MORE = `mesh train train.py --help lists the flags for a script.
mesh train --help --all describes every flag, also those for --model.
`

const INTRODUCTION = `Usage: mesh train [options] <script> [-- args...]

Trains a script that uses Hugging Face's Trainer, Lightning or gradmesh.attach()
on the mesh of this machine's node, or without a node on local trainers. The
script sets its own data, epochs and optimizer. Its arguments follow --.`

/** The flags that apply to a script and have no summary are listed by name. */
const SUMMARIES: Record<string, Record<string, string>> = {
  'The script': {
    module: 'the script is a module, as with python -m',
    project: 'the folder that is sent to the nodes',
    share: 'also send data or a cached Hugging Face model',
    env: 'pass an environment variable to the script',
    requirements: "copy this node's packages, or install a file's",
    steps: 'end after this many steps',
    ranks: 'make a step n batches, as under torchrun',
    seed: "the random seed (default: the script's own)"
  },
  Machines: {
    trainers: 'the number of devices (default: all)',
    where: 'use only nodes with these labels',
    exclude: 'leave out these machines',
    wait: 'wait for devices that the mesh lacks',
    priority: 'from 0 to 9; higher runs first',
    timeLimit: 'save and stop after this long, such as 12h',
    node: 'submit the job through this node',
    embedded: 'train on this machine alone, without its node'
  },
  Speed: {
    balance: 'give faster trainers more of each step',
    localBatchNorm: "normalize each trainer's part, as DDP does",
    codec: 'compress the gradients, for example with bf16',
    strategy: 'allreduce (default), diloco, gossip, auto, ...',
    strategyOption: 'set an option of the strategy'
  },
  Memory: {
    accumulate: "compute a trainer's share in k smaller batches",
    shard: 'split parameters and optimizer over k devices',
    pipeline: 'cut the model into k stages',
    recompute: 'compute activations again in the backward pass'
  },
  Failures: {
    checkpointEvery: 'write a checkpoint at this interval',
    resume: "continue from a run folder's newest checkpoint",
    stepTimeout: 'restart a trainer that hangs for this long',
    onSplit: 'without a majority: wait, continue or auto'
  },
  Output: {
    name: "the job's name, for mesh logs and mesh stop",
    out: 'the run folder (default: runs/SCRIPT-TIME)',
    ownResults: "keep only the script's files and one checkpoint",
    detach: 'submit and exit; mesh fetch gets the results',
    allTrainers: 'show what the script prints on every trainer',
    logEvery: 'report metrics at this interval',
    mlflow: 'log the run to this MLflow server',
    json: 'print one JSON object per line'
  }
}

/** These choose or serve a model that is not a script. */
const FOR_MODELS = ['model', 'engine', 'engineModule']

const KIND_HEADINGS = {
  any: 'FOR EVERY JOB',
  script: 'FOR SCRIPTS, AND IN PART FOR OTHER PYTHON MODELS',
  model: 'FOR A MODEL WITHOUT A SCRIPT'
}

/** These concern only scripts, and are no options of the job, which would declare that. */
const FOR_SCRIPTS = ['module', 'allTrainers']

/** Makes a command choose its help by the other arguments. */
export function addTrainHelp(command: Command, declared: Declarations): void {
  command.configureHelp({
    formatHelp(_, helper) {
      if (asksForAll(command) || command.getOptionValue('model') !== undefined) return wholeHelp(command, declared, helper)
      const namesScript = command.getOptionValue('module') === true || command.args.some(isScriptName)
      return namesScript ? scriptHelp(command, declared) : shortHelp(command)
    }
  })
}

function kindOf(option: Option, declared: Declarations): keyof typeof KIND_HEADINGS {
  const name = option.attributeName()
  if (FOR_MODELS.includes(name)) return 'model'
  if (FOR_SCRIPTS.includes(name)) return 'script'
  if (declared[name]?.appliesTo === undefined) return 'any'
  return appliesTo(declared[name], 'script') ? 'script' : 'model'
}

function shortHelp(command: Command): string {
  const summaries = new Map(Object.values(SUMMARIES).flatMap(group => Object.entries(group)))
  const flagsOf = (name: string) => command.options.find(option => option.attributeName() === name)!.flags
  const rows = FIRST_FLAGS.map(name => row(flagsOf(name), FLAG_COLUMNS, summaries.get(name)!))
  return [EXAMPLES, '', 'Common flags:', ...rows, '', MORE].join('\n')
}

function wholeHelp(command: Command, declared: Declarations, helper: Help): string {
  const width = helper.padWidth(command, helper)
  const item = (term: string, text: string) => helper.formatItem(term, width, text, helper)
  // The heading of such a flag says that already.
  const describe = (option: Option) => item(option.flags, helper.optionDescription(option).replace('; not for scripts', ''))
  const lines = [`Usage: ${helper.commandUsage(command)}`, '', helper.boxWrap(command.description(), helper.helpWidth ?? COLUMNS)]
  lines.push('', 'Arguments:', ...command.registeredArguments.map(argument => item(argument.name(), argument.description)))
  for (const [kind, title] of Object.entries(KIND_HEADINGS)) {
    const options = helper.visibleOptions(command).filter(option => kindOf(option, declared) === kind)
    lines.push('', title)
    for (const [heading, group] of Map.groupBy(options, option => option.helpGroupHeading ?? 'Options:')) {
      lines.push('', heading, ...group.map(describe))
    }
  }
  return `${lines.join('\n')}\n`
}

function scriptHelp(command: Command, declared: Declarations): string {
  const options = command.options.filter(option => !option.hidden && kindOf(option, declared) !== 'model')
  const flags = new Map(options.map(option => [option.attributeName(), option]))
  const lines = [INTRODUCTION]
  for (const [heading, summaries] of Object.entries(SUMMARIES)) {
    lines.push('', `${heading}:`)
    for (const [name, summary] of Object.entries(summaries)) {
      lines.push(row(flags.get(name)!.flags, FLAG_COLUMNS, summary))
      flags.delete(name)
    }
  }
  const others = [...flags.values()].map(option => option.long).sort()
  lines.push('', 'Other flags:', ...wrap(others.join(', '), COLUMNS - 2).map(line => `  ${line.trim()}`))
  lines.push('', 'mesh train --help --all describes every flag in full.', '')
  return lines.join('\n')
}
