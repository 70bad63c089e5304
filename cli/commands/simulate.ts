import { writeFileSync } from 'node:fs'
import { extname, resolve } from 'node:path'
import type { Command } from 'commander'
import { InvalidParametersError, MAX_TRAINERS } from '../../common/index.ts'
import { integer, number, settings, wrongValue } from '../../common/options/index.ts'
import type { PlannedStrategy } from '../../experiments/simulate/communication-profile.ts'
import type { SimulateOptions, SimulationSettings } from '../../experiments/simulate/simulate.ts'
import type { Context } from '../context.ts'
import { untilInterrupted } from '../interrupt.ts'
import { nodeCommand, text } from '../options.ts'

interface SimulateFlags extends Omit<SimulationSettings, 'networks' | 'strategies'> {
  network: string[]
  strategy: string[]
  plot?: string
  fromMesh?: boolean
  data?: string
  node?: string
}

export function simulateCommand(context: Context): Command {
  return nodeCommand('simulate', 'estimate the throughput, scaling efficiency and network traffic of strategies on a simulated cluster')
    .flag('--model <name>', 'the model: resnet50, vgg16, gpt2, lenet and others (docs/research/simulate.md)', text)
    .flag('--parameters <n>', "number of parameters (default: the model's)", integer(1, 1e11))
    .flag('--batch <n>', "batch size per trainer (default: the model's)", integer(1, 1_000_000))
    .flag('--step-ms <ms>', "compute time per step, without communication (default: the model's)", number({ above: 0, to: 1e9 }))
    .flag(
      '--trainers <list>',
      'trainer counts, such as 1,2,12; a range such as 8..4096 doubles at each step',
      trainersList,
      [8, 16, 32, 64]
    )
    .flag(
      '--network <list>',
      'networks, comma-separated: ideal, ib, 10gbe, lan, wan, or a latency and bandwidth such as 0.15ms/10gbps',
      names,
      ['10gbe']
    )
    .flag('--strategy <list>', 'strategies or plug-ins, comma-separated, with options after a colon, as in diloco:h=500', names, [
      'allreduce',
      'gossip'
    ])
    .flag('--delay <model>', 'how compute times vary: constant, straggler:5, lognormal:0.5 and others', text, 'constant')
    .flag(
      '--churn <model>',
      'how trainers fail and join: mtbf:600000,30000 (ms until a failure, ms until a replacement) or trace:FILE',
      text
    )
    .flag(
      '--checkpoint-every <steps>',
      'checkpoint interval; training restarts from a checkpoint if all trainers fail',
      integer(1, 1_000_000_000),
      100
    )
    .flag('--links <file>', 'a CSV file that overrides individual links, with the columns from,to,ms,gbps', text)
    .flag('--arithmetic <gb/s>', 'how fast a trainer sums gradients, in GB/s', number({ above: 0 }), 8)
    .flag(
      '--gpus-per-node <n>',
      'put this many trainers on each node, and let them sum their gradients on the GPUs',
      integer(1, MAX_TRAINERS)
    )
    .option('--trusted-network', 'with --gpus-per-node, let NCCL connect the GPUs of different nodes')
    .flag('--shard <k>', 'split the model over this many GPUs of each node; --batch is then that of a replica', integer(2, MAX_TRAINERS))
    .flag(
      '--pipeline <k>',
      'cut the model into this many stages on separate nodes; --batch is then that of a replica',
      integer(2, MAX_TRAINERS)
    )
    .flag('--activations <n>', "with --pipeline, the values of one sample that cross a cut (default: the model's)", integer(1, 2 ** 31))
    .flag(
      '--gpu-link <gb/s>',
      'with --gpus-per-node or --shard, the speed between GPUs in GB/s (default: 15, for PCIe)',
      number({ above: 0 })
    )
    .flag(
      '--host-link <gb/s>',
      'with --gpus-per-node or a split, the speed between a GPU and the host in GB/s (default: 12)',
      number({ above: 0 })
    )
    .flag('--seed <n>', 'random seed', integer(0), 1)
    .flag('--plot <file>', 'write a plot to this .svg or .png file', text)
    .option('--from-mesh', 'measure the links of the running mesh, and tell whether more nodes would help; --trainers then counts nodes')
    .flag('--data <uri>', "with --from-mesh, time --model on the mesh's devices with this data, as mesh train would run it", text)
    .action((flags, command: Command) => simulateAction(context, flags, name => command.getOptionValueSource(name) === 'cli'))
}

async function simulateAction(
  context: Context,
  flags: SimulateFlags & { json?: boolean },
  isGiven: (flag: string) => boolean
): Promise<void> {
  const { output, cwd } = context
  const { network: networks, strategy, plot: plotFile, json: _, fromMesh, data, node, ...settings } = flags
  if (!fromMesh && (data ?? node) !== undefined)
    throw new InvalidParametersError(
      `${data === undefined ? '--node' : '--data'} applies only to --from-mesh; add that flag, or omit this one`
    )
  const replaced = ['network', 'links'].find(name => fromMesh && isGiven(name))
  if (replaced !== undefined) throw new InvalidParametersError(`--from-mesh measures the network; omit --${replaced}`)
  if (fromMesh && (flags.gpusPerNode ?? flags.trustedNetwork ?? flags.gpuLink ?? flags.hostLink) !== undefined)
    throw new InvalidParametersError(
      "--from-mesh uses the mesh's own nodes; omit --gpus-per-node, --trusted-network, --gpu-link and --host-link"
    )
  if (fromMesh && (flags.shard ?? flags.pipeline ?? flags.activations) !== undefined)
    throw new InvalidParametersError('--from-mesh times a model that is not split; omit --shard, --pipeline and --activations')
  const { simulate } = await import('../../experiments/simulate/simulate.ts')
  const { planLines } = await import('../../experiments/simulate/rows.ts')
  const plot = plotFile === undefined ? undefined : resolve(cwd, plotFile)
  if (plot !== undefined && !['.svg', '.png'].includes(extname(plot))) {
    throw new InvalidParametersError(`--plot takes a file that ends in .svg or .png, not '${plotFile}'`)
  }
  await untilInterrupted(context, async signal => {
    const strategies = strategy.map(parseStrategy)
    const options: SimulateOptions = {
      cwd,
      signal,
      onProgress({ row, done, total }) {
        output.record({ type: 'row', ...row })
        output.setLive(`${done} of ${total} done: ${row.strategy}, ${row.network}, ${row.trainers} trainers`)
      }
    }
    const given = {
      trainers: isGiven('trainers') ? settings.trainers : undefined,
      strategies: isGiven('strategy') ? strategies : undefined
    }
    const scaling = fromMesh
      ? await (await import('../simulate-mesh.ts')).simulateMesh(context, { ...settings, ...given }, { ...options, node, data })
      : undefined
    const prediction = scaling ?? (await simulate({ ...settings, ...given, networks }, options))
    const { rows, assumptions } = prediction
    output.endLive()
    output.record({ type: 'assumptions', assumptions })
    output.lines(planLines(rows, output.columns))
    output.line()
    if (scaling !== undefined) {
      output.line('Would more nodes help?')
      for (const answer of scaling.answers) {
        output.record({ type: 'answer', ...answer })
        output.line(`- ${answer.message}`)
      }
      output.line()
    }
    output.line('Assumptions')
    for (const line of assumptions) output.line(`- ${line}`)
    if (plot === undefined) return
    const { plotPrediction } = await import('../../experiments/simulate/plot.ts')
    writeFileSync(plot, await plotPrediction(prediction, extname(plot) === '.svg' ? 'svg' : 'png'))
    output.record({ type: 'plot', path: plot })
    output.line(`figure ${plot}`)
  })
}

/** Parses a strategy with its options, such as `diloco:h=500+outer-lr=0.7`. */
function parseStrategy(label: string) {
  const [name, ...rest] = label.split(':')
  let options: PlannedStrategy['options'] = {}
  // A value may itself contain colons, as in codec=top-k:0.001.
  for (const one of rest.length > 0 ? rest.join(':').split('+') : []) options = settings('--strategy', one, options)
  return { strategy: name!, options, label }
}

function names(name: string, value: string): string[] {
  const list = value.split(',').map(part => part.trim())
  if (list.length > 0 && list.every(part => part !== '')) return [...new Set(list)]
  throw wrongValue(name, 'comma-separated names', value)
}

/** Parses a list such as `1,2,12`. A range such as `8..4096` doubles from its start and always includes its end. */
function trainersList(name: string, value: string): number[] {
  const list = new Set<number>()
  for (const part of value.split(',')) {
    const [, from, to] = /^(\d{1,6})(?:\.\.(\d{1,6}))?$/.exec(part.trim()) ?? []
    const [first, last] = [Number(from), Number(to ?? from)]
    if (!(first >= 1 && last >= first && last <= MAX_TRAINERS)) {
      throw wrongValue(name, `numbers and ranges from 1 to ${MAX_TRAINERS}, such as 8..4096 or 1,2,12`, value)
    }
    for (let n = first; n < last; n *= 2) list.add(n)
    list.add(last)
  }
  return [...list].sort((a, b) => a - b)
}
