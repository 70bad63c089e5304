// The help of `mesh train SCRIPT --help`. It gives a flag one line of 80 columns, and leaves out those that a script refuses.
import { type Command, Help } from 'commander'
import { appliesTo, type Declarations } from '../common/options/index.ts'
import { wrap } from '../common/text/index.ts'
import { isScriptName } from '../training/names/pytorch.ts'

const COLUMNS = 80
const FLAG_COLUMNS = 29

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
    requirements: 'install these pip packages on each node',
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
    detach: 'submit and exit; mesh fetch gets the results',
    allTrainers: 'show what the script prints on every trainer',
    logEvery: 'report metrics at this interval',
    mlflow: 'log the run to this MLflow server',
    json: 'print one JSON object per line'
  }
}

/** These choose or serve a model that is not a script. */
const FOR_MODELS = ['model', 'engine', 'engineModule']

/** Makes a command show the short help if its arguments name a script. */
export function addScriptHelp(command: Command, declared: Declarations): void {
  command.configureHelp({
    formatHelp(_, helper) {
      const namesScript = command.getOptionValue('module') === true || command.args.some(isScriptName)
      return namesScript ? scriptHelp(command, declared) : Help.prototype.formatHelp.call(helper, command, helper)
    }
  })
}

function scriptHelp(command: Command, declared: Declarations): string {
  const flags = new Map(command.options.filter(option => !option.hidden).map(option => [option.attributeName(), option]))
  for (const [name, option] of Object.entries(declared)) if (!appliesTo(option, 'script') || FOR_MODELS.includes(name)) flags.delete(name)
  const lines = [INTRODUCTION]
  for (const [heading, summaries] of Object.entries(SUMMARIES)) {
    lines.push('', `${heading}:`)
    for (const [name, summary] of Object.entries(summaries)) {
      lines.push(`  ${flags.get(name)!.flags.padEnd(FLAG_COLUMNS)}  ${summary}`)
      flags.delete(name)
    }
  }
  const others = [...flags.values()].map(option => option.long).sort()
  lines.push('', 'Other flags:', ...wrap(others.join(', '), COLUMNS - 2).map(line => `  ${line.trim()}`))
  lines.push('', 'mesh train --help describes every flag in full.', '')
  return lines.join('\n')
}
