import { InvalidParametersError } from '../../common/index.ts'
import { overChannels } from '../collectives/runner.ts'
import type { ExchangeStrategy, StrategyOptions } from '../exchange/strategy.ts'
import { demo } from '../methods/demo.ts'
import { sparseloco } from '../methods/sparseloco.ts'
import { streamingDiloco } from '../methods/streaming-diloco.ts'
import { isPlugin, loadedPlugin } from '../names/plugins.ts'
import { adPsgd } from './gossip/ad-psgd.ts'
import { dPsgd } from './gossip/d-psgd.ts'
import { gosgd } from './gossip/gosgd.ts'
import { gossip } from './gossip/gossip.ts'
import { moshpit } from './gossip/moshpit.ts'
import { noloco } from './gossip/noloco.ts'
import { osgp } from './gossip/osgp.ts'
import { sgp } from './gossip/sgp.ts'
import { asyncDiloco } from './sharded/async-diloco.ts'
import { dcAsgd } from './sharded/dc-asgd.ts'
import { decoupledDiloco } from './sharded/decoupled-diloco.ts'
import { downpour } from './sharded/downpour.ts'
import { eamsgd, easgd } from './sharded/easgd.ts'
import { fasgd } from './sharded/fasgd.ts'
import { softsync } from './sharded/softsync.ts'
import { ssp } from './sharded/ssp.ts'
import { allreduce } from './sync/allreduce.ts'
import { bmuf } from './sync/bmuf.ts'
import { diloco } from './sync/diloco.ts'
import { localSgd } from './sync/local-sgd.ts'
import { slowmo } from './sync/slowmo.ts'

/** To add a strategy, write one file and list it here. */
const registry = new Map<string, ExchangeStrategy<any>>(
  [
    allreduce,
    localSgd,
    bmuf,
    slowmo,
    diloco,
    streamingDiloco,
    sparseloco,
    demo,
    gossip,
    gosgd,
    sgp,
    osgp,
    adPsgd,
    dPsgd,
    moshpit,
    noloco,
    softsync,
    downpour,
    fasgd,
    dcAsgd,
    ssp,
    easgd,
    eamsgd,
    asyncDiloco,
    decoupledDiloco
  ].map(s => [s.name, s])
)

/** All strategies, by name, in a form that needs nothing but transfers from its executor; see {@link overChannels}. */
export const strategies: ReadonlyMap<string, ExchangeStrategy<any>> = new Map([...registry].map(([name, s]) => [name, overChannels(s)]))

/**
 * The strategy called `name`, or the plug-in that was loaded from that path.
 *
 * @throws InvalidParametersError that lists the known names
 */
export function strategyNamed(name: string): ExchangeStrategy<any> {
  if (isPlugin(name)) return loadedPlugin('strategy', name)
  const strategy = registry.get(name)
  if (strategy === undefined) {
    throw new InvalidParametersError(
      `no exchange strategy is called '${name.slice(0, 100)}'; choose one of ${[...strategies.keys()].join(', ')}, or give the path of a .ts, .js or .py file`
    )
  }
  return strategy
}

/** What a submission needs to know about a job's strategy. It is plain data, because only a child process of a node loads a plug-in. */
export interface StrategyTraits {
  synchronous: boolean
  /** The number of backup workers. */
  backups: number
}

export function traitsOf(spec: { strategy: string; strategyOptions?: StrategyOptions }): StrategyTraits {
  const strategy = strategyNamed(spec.strategy)
  // Creating the state checks the options, also of a strategy without backup workers.
  const state = strategy.create(spec.strategyOptions ?? {})
  return { synchronous: strategy.synchronous, backups: strategy.backups?.(state) ?? 0 }
}

/**
 * Checks that at least one of the trainers is not a backup worker.
 *
 * @returns the number of backup workers
 * @throws InvalidParametersError if there are too few trainers or an option is invalid
 */
export function checkBackupWorkers(name: string, options: StrategyOptions, trainers: number): number {
  const { backups } = traitsOf({ strategy: name, strategyOptions: options })
  if (trainers > backups) return backups
  throw new InvalidParametersError(
    `--backup-workers ${backups} leaves none of ${trainers} trainers to wait for; pass --trainers ${backups + 1} or more, or use fewer backup workers`
  )
}
