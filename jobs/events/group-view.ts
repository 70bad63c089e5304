import { counted, plain } from '../../common/text/index.ts'
import type { GenerationCause, JobEvent } from '../types.ts'
import { causeOf, departureOf } from './generation-cause.ts'

type Generation = Extract<JobEvent, { type: 'generation' }>

interface Trainer {
  id: string
  slot: string
  host: string
}

const MAX_LISTED = 6

/** Describes the changes of a job's trainers by their hosts. */
export class GroupView {
  /** It is undefined before the first event, and after a stored one that names no hosts. */
  #trainers: Trainer[] | undefined
  /** The full name of each node that has trained, by peer id. */
  readonly #hosts = new Map<string, string>()

  /** Returns the line for an event, or undefined if nothing has changed for the user. */
  observe(event: Generation): string | undefined {
    const before = this.#trainers
    const after = trainersOf(event)
    this.#trainers = after
    for (const trainer of after ?? []) this.#hosts.set(nodeOf(trainer), trainer.host)
    const size = counted(event.members.length, 'trainer')
    const cause = causeOf(event)
    if (cause.isStart) return `started ${size}${after === undefined ? '' : ` on ${this.#hostsOf(after)}`}`
    const changes = before && after ? this.#changes(before, after, cause) : []
    const parts = [...(changes.length > 0 ? changes : countsOf(cause)), ...cause.notes]
    return parts.length === 0 ? undefined : plain(`${parts.join('; ')}; continuing with ${size}`)
  }

  /** Puts the name of a host before its message, unless the message has that name already. */
  withSource(host: string, message: string): string {
    const isNamed = ` ${message} `.replace(/[,;:] /g, ' ').includes(` ${host} `)
    return isNamed ? plain(message) : `${this.shortName(host)}: ${plain(message)}`
  }

  /** Drops the address from a name such as `gpu1 (10.0.0.2)`, unless another host of the job has the same hostname. */
  shortName(host: string): string {
    const isAmbiguous = [...this.#hosts.values()].some(other => other !== host && withoutAddress(other) === withoutAddress(host))
    return plain(isAmbiguous ? host : withoutAddress(host))
  }

  #changes(before: Trainer[], after: Trainer[], cause: GenerationCause): string[] {
    const gone = missingFrom(after, before, 'slot')
    const joined = missingFrom(before, after, 'slot')
    const restarted = missingFrom(joined, missingFrom(before, after, 'id'), 'id')
    const changes: string[] = []
    if (gone.length > 0) {
      const places = this.#placesOf(gone, after)
      changes.push(
        { lost: `lost ${places}`, left: `${places} left the job`, mixed: `${places} left the job or failed` }[departureOf(cause)]
      )
    }
    if (restarted.length > 0) changes.push(`restarted ${counted(restarted.length, 'trainer')} on ${this.#hostsOf(restarted)}`)
    if (joined.length > 0) changes.push(`${this.#placesOf(joined, before)} joined`)
    return changes
  }

  /** Names each trainer by its host, and also by its device if that host has some of the `others`. */
  #placesOf(trainers: Trainer[], others: Trainer[]): string {
    const shared = new Set(others.map(nodeOf))
    return listed(
      trainers.map(trainer => {
        const host = this.shortName(trainer.host)
        return shared.has(nodeOf(trainer)) ? `${trainer.slot.split('/')[1]} on ${host}` : host
      })
    )
  }

  #hostsOf(trainers: Trainer[]): string {
    return this.#placesOf(trainers, [])
  }
}

function trainersOf({ members, slots, hosts }: Generation): Trainer[] | undefined {
  if (slots?.length !== members.length || hosts?.length !== members.length) return undefined
  return members.map((id, i) => ({ id, slot: slots[i]!, host: hosts[i]! }))
}

function nodeOf({ slot }: Trainer): string {
  return slot.split('/')[0]!
}

/** Returns the candidates whose `key` no trainer of the group has. */
function missingFrom(group: Trainer[], candidates: Trainer[], key: 'id' | 'slot'): Trainer[] {
  const present = new Set(group.map(trainer => trainer[key]))
  return candidates.filter(trainer => !present.has(trainer[key]))
}

function withoutAddress(host: string): string {
  return host.replace(/ \(.*\)$/, '')
}

function countsOf({ lost, released, joined }: GenerationCause): string[] {
  return [
    ...(lost > 0 ? [`lost ${counted(lost, 'trainer')}`] : []),
    ...(released > 0 ? [`released ${counted(released, 'trainer')}`] : []),
    ...(joined > 0 ? [`${counted(joined, 'trainer')} joined`] : [])
  ]
}

function listed(names: string[]): string {
  const all = [...new Set(names)].sort((a, b) => a.localeCompare(b, 'en', { numeric: true }))
  const shown = all.length > MAX_LISTED ? [...all.slice(0, MAX_LISTED - 1), `${all.length - MAX_LISTED + 1} more`] : all
  return new Intl.ListFormat('en-GB').format(shown)
}
