// The flags of torchrun, so that `mesh run` takes a command line that was written for it.
import { type Command, Option } from 'commander'
import { InvalidParametersError } from '../common/index.ts'
import { NUMA_VARIABLE, scriptOptions } from '../training/torchrun/types.ts'

const ALIASES = { nproc_per_node: 'nprocPerNode', nproc: 'nprocPerNode', max_restarts: 'maxRestarts' } as const

/** The flags without an effect, by the reason for that. */
const UNUSED = {
  'the job connects its ranks itself': [
    'rdzv-backend',
    'rdzv-endpoint',
    'rdzv-id',
    'rdzv-conf',
    'master-addr',
    'master-port',
    'local-addr',
    'node-rank'
  ],
  "the job keeps each rank's output, which --all-trainers shows": [
    'log-dir',
    'redirects',
    'tee',
    'local-ranks-filter',
    'logs-specs',
    'event-log-handler',
    'duplicate-stdout-filters',
    'duplicate-stderr-filters'
  ],
  'the nodes start and watch the ranks': ['monitor-interval', 'start-method', 'role', 'signals-to-handle', 'run-path']
}
const SWITCHES = ['standalone', 'run-path', 'virtual-local-rank']
const LETTERS: Record<string, string> = { redirects: '-r, ', tee: '-t, ' }

export function addTorchrunFlags(command: Command): void {
  const noPython = new Option('--no-python', scriptOptions.noPython.help)
  // It is not the opposite of --python.
  noPython.negate = false
  command.addOption(noPython).addOption(new Option('--no_python').hideHelp().implies({ noPython: true }))
  for (const [alias, name] of Object.entries(ALIASES)) {
    command.addOption(new Option(`--${alias} <n>`).hideHelp())
    command.on(`option:${alias}`, text => command.setOptionValue(name, scriptOptions[name].type(`--${alias}`, text)))
  }
  for (const name of new Set([...Object.values(UNUSED).flat(), ...SWITCHES, 'numa-binding'])) {
    for (const spelling of new Set([name, name.replaceAll('-', '_')]))
      command.addOption(new Option(`${LETTERS[name] ?? ''}--${spelling}${SWITCHES.includes(name) ? '' : ' <value>'}`).hideHelp())
  }
}

/** Names the flags that have no effect, and sets the options that others imply. @throws InvalidParametersError */
export function applyTorchrunFlags(command: Command, warn: (message: string) => void): void {
  const given = (name: string): unknown =>
    command.getOptionValue(new Option(`--${name}`).attributeName()) ?? command.getOptionValue(name.replaceAll('-', '_'))
  if ((given('node-rank') ?? '0') !== '0')
    throw new InvalidParametersError('mesh run starts the ranks of all nodes, so run it once, and without --node-rank')
  if (given('virtual-local-rank'))
    throw new InvalidParametersError(
      '--virtual-local-rank needs torchrun itself: mesh run --per-node torchrun -- --virtual-local-rank SCRIPT'
    )
  for (const [reason, names] of Object.entries(UNUSED)) {
    const flags = names.filter(name => given(name) !== undefined).map(name => `--${name}`)
    if (flags.length > 0) warn(`${flags.join(', ')} ${flags.length === 1 ? 'has' : 'have'} no effect, because ${reason}`)
  }
  const binding = given('numa-binding')
  if (binding !== undefined && command.getOptionValue('perNode'))
    warn('--numa-binding has no effect with --per-node; pass it to the launcher')
  else if (binding !== undefined) {
    if (binding !== 'node') warn(`--numa-binding ${binding} binds each rank to its GPU's NUMA node, as --numa-binding node does`)
    command.setOptionValue('env', [...(command.getOptionValue('env') ?? []), `${NUMA_VARIABLE}=1`])
  }
  if (given('standalone') && given('nnodes') === undefined) command.setOptionValue('nnodes', { min: 1, max: 1 })
}
