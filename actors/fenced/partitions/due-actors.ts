import pLimit from 'p-limit'
import { nextTimer } from '../../state/index.ts'
import { isSettled } from '../epoch-core.ts'
import type { EpochRecord } from '../replica-core.ts'
import type { PartitionContext } from './context.ts'
import { isEmpty, LOOP } from './markers.ts'
import { actorOf, storedSince } from './partition-core.ts'
import type { Cursor, PartitionStore } from './partition-store.ts'
import { PAGE_SIZE, type Requests } from './requests.ts'
import type { Term } from './term.ts'

/** The voters report a due actor one after another at this interval, so that usually only one of them has to. */
const STAGGER_MS = 1500
/** An actor that stays due or empty is reported again after about this long. */
const RESCAN_INTERVAL_MS = 3000
/** The owner looks at this many actors at a time. */
const CONCURRENT_VISITS = 64

interface Scan {
  since: number
  cursor: Cursor
  restartAt: number
  reporting: boolean
}

/**
 * Wakes the passivated actors of partitions for their timers and run loops, and deletes those without a state.
 *
 * Each voter finds them in an index on its disk and reports them to the owner. A voter may have missed changes, so the owner reads the
 * committed state before it acts, which also brings that voter up to date.
 */
export class DueActors {
  readonly #context: PartitionContext
  readonly #store: PartitionStore
  readonly #requests: Requests
  readonly #scans = new Map<string, Scan>()
  readonly #visits = pLimit(CONCURRENT_VISITS)

  constructor(context: PartitionContext, store: PartitionStore, requests: Requests) {
    this.#context = context
    this.#store = store
    this.#requests = requests
  }

  /** Reports the next page of the partition's indexes, if this node is a voter. @param owner - returns the node that must act */
  scan(partition: string, record: EpochRecord, alive: Set<string>, owner: () => string): void {
    const { mesh, clock, runnable, logger } = this.#context
    const live = record.voters.filter(peer => alive.has(peer))
    const [place, since] = [live.indexOf(mesh.peer), storedSince(record, mesh.peer)]
    if (place < 0 || since === undefined) return
    const known = this.#scans.get(partition)
    const scan = known?.since === since ? known : { since, cursor: { due: '', empty: '' }, restartAt: 0, reporting: false }
    this.#scans.set(partition, scan)
    if (scan.reporting) return
    const shelf = { partition, since }
    const limit = PAGE_SIZE / 2
    const due = runnable(actorOf(partition)) ? this.#store.due(shelf, scan.cursor, Date.now() - place * STAGGER_MS, limit) : []
    const empty = canDelete(record, alive) ? this.#store.empty(shelf, scan.cursor, limit) : []
    if (due.length < limit && empty.length < limit && clock.now() >= scan.restartAt) {
      scan.cursor = { due: '', empty: '' }
      scan.restartAt = clock.now() + RESCAN_INTERVAL_MS * (place + 1)
    }
    if (due.length + empty.length === 0) return
    scan.reporting = true
    this.#requests
      .ask(owner(), 'attend', { partition, actors: [...due, ...empty] })
      .catch(error => logger.debug(`the due actors of ${partition} were not attended to: ${error.message}`))
      .finally(() => (scan.reporting = false))
  }

  /** Wakes or deletes those of the reported actors for which that is due. */
  async attend(term: Term, actors: string[]): Promise<void> {
    const { mesh, wake, logger } = this.#context
    const erased: [name: string, epoch: number][] = []
    const attend = async (name: string) => {
      let due = false
      await term.visit(name, async (owner, state) => {
        if (state !== undefined && !isEmpty(state)) {
          due = (state.fields.has(LOOP) && !term.restingLoops.has(name)) || (nextTimer(state.fields) ?? Infinity) <= Date.now()
          return
        }
        await owner.commit(undefined)
        erased.push([name, owner.epoch])
      })
      if (due) wake(name)
    }
    await this.#visits.map(actors, name => attend(name).catch(error => logger.debug(`cannot attend to ${name}: ${error.message}`)))
    if (erased.length === 0 || !canDelete(term.record, new Set(mesh.alive()))) return
    // The empty replicas hide older ones on voters that missed the erasure. They may go only when no voter has an older one left.
    for (const step of [0, 1]) {
      const request = {
        partition: term.partition,
        epoch: term.epoch,
        actors: erased.map(([name, epoch]): [string, number] => [name, epoch + step])
      }
      await Promise.all(term.record.voters.map(peer => this.#requests.ask(peer, 'delete', request)))
    }
  }
}

function canDelete(record: EpochRecord, alive: Set<string>): boolean {
  return isSettled(record) && record.voters.every(peer => alive.has(peer))
}
