import { isOwner, isSettled, newestOf, nextVoters, sourcesOf } from '../../../actors/fenced/epoch-core.ts'
import { createOwner, isStoredBy, lastRound, type OwnerEvent, type OwnerState, ownerStep } from '../../../actors/fenced/owner-core.ts'
import { activationEpoch, canResume, type nextPartition, partitionEpochOf } from '../../../actors/fenced/partitions/partition-core.ts'
import {
  createReplica,
  type EpochRecord,
  type Position,
  type ReplicaEffect,
  type ReplicaReply,
  type ReplicaRequest,
  type ReplicaState,
  type ReplicaWaiting,
  replicaStep,
  type Snapshot
} from '../../../actors/fenced/replica-core.ts'
import { agreementStep, createAgreementState } from '../../../mesh/agreement/core.ts'
import type { AgreementEvent, AgreementMessage, Register } from '../../../mesh/agreement/state.ts'
import type { Boot } from '../../../mesh/simulation/index.ts'
import { snapshotOf } from './agreement.ts'

export interface FencedProgramOptions {
  /** Broken variants that replace the real steps, for a checker to catch. */
  replica?: typeof replicaStep
  owner?: typeof ownerStep
  /** Decides which node owns an epoch. */
  owns?: typeof isOwner
  /** A node drops its replica as soon as it stops being a voter, although the next owner may still need to read it. */
  hasty?: boolean
  /** The next activation within an epoch restarts its request numbers. */
  forgetful?: boolean
  /** Chooses the replica from which a forced recovery continues. */
  newest?: typeof newestOf
  /** The number of voters of an epoch, each of which is occasionally replaced. By default, all nodes are always voters. */
  replicas?: number
  /** Puts the actor into a partition, whose layout in each epoch this function chooses. */
  partition?: typeof nextPartition
  /** Decides whether an activation in a partition has left its node's replica in the committed state. */
  reliable?: typeof isStoredBy
}

/** The number of changes after which a log is compacted into its snapshot. */
const FOLD = 6

/** The interval between an owner's writes, in milliseconds. */
const WRITE = 40
/** The maximum time for which an actor stays passivated, in milliseconds. */
const SLEEP = 20
/** The maximum time that copying a partition to new voters takes, in milliseconds. */
const TRANSFER = 1000
const NAME = 'actor/x'
const encode = (value: unknown) => new TextEncoder().encode(JSON.stringify(value))
const decoder = new TextDecoder()
const decode = (bytes: Uint8Array) => JSON.parse(decoder.decode(bytes))
const valuesOf = (base: Snapshot, log: readonly Uint8Array[]): string[] => [...base.flatMap(b => decode(b.bytes)), ...log.map(decode)]
const fold = (base: Snapshot, log: readonly Uint8Array[]): Snapshot => [{ cid: 'all', bytes: encode(valuesOf(base, log)) }]

interface Proposal {
  before: EpochRecord | undefined
  epoch: number
  forced?: string[]
  /** The voters that the proposer presumes dead. By default, they are drawn at random. */
  dead?: string[] | undefined
}

type Message =
  | { kind: 'agreement'; message: AgreementMessage }
  | { kind: 'request'; request: ReplicaRequest }
  | { kind: 'answer'; reply: ReplicaReply }
  | { kind: 'settled'; record: EpochRecord }

/**
 * A node that holds a replica of one fenced actor, using the real register, replica and owner cores. Commands make it the owner, or
 * passivate the actor briefly. The checkers observe `wrote`, `acked` and `recovered` with the written values, `copy` when its replica is on
 * disk, and `forced` for a recovery without a majority.
 */
export function fencedProgram(names: string[], options: FencedProgramOptions = {}): Boot {
  const {
    replica: stepReplica = replicaStep,
    owner: stepOwner = ownerStep,
    owns = isOwner,
    hasty = false,
    forgetful = false,
    newest: pick = newestOf,
    partition,
    reliable = isStoredBy,
    replicas
  } = options
  return host => {
    const entries = host.entries()
    const registers = entries.filter(([key]) => key.startsWith(NAME)) as [string, Register][]
    const agreement = createAgreementState({ self: host.name, registers: registers.map(([key, value]) => [key, { ...value }]) })
    const stored = (): ReplicaState => {
      const known = host.entries().find(([key]) => key === 'copy')?.[1] as ReplicaState | undefined
      return known === undefined ? createReplica() : { ...known, held: { ...known.held }, log: [...known.log] }
    }
    const copy = stored()
    const waiting: ReplicaWaiting = { next: 1, after: new Map() }
    let record: EpochRecord | undefined
    let owner: OwnerState | undefined
    /** The activation has stopped writing, and ends once all its writes are committed. */
    let ending = false
    /** The epoch in which the last activation ended cleanly, and its last request number. */
    let resting: { epoch: number; round: number } | undefined
    const first = names.slice(0, replicas)
    let calls = 0
    let activations = 0
    /** In a partition, the epoch from which all activations have left this node's replica in the committed state. */
    let reliableFrom = 0
    let writes = 0
    let failures = 0
    const values = new Map<number, string>()
    const proposals = new Map<string, Proposal>()

    const learn = (known: EpochRecord) => {
      if (record === undefined || known.epoch > record.epoch) record = known
      if (owner !== undefined && termOf(owner) < known.epoch && !owns(known, host.name, String(host.bootCount))) owner = undefined
    }
    const termOf = ({ record }: OwnerState) => partitionEpochOf(record.epoch) || record.epoch
    /** Drops the replica if the current record does not need it. */
    const forgetUnneeded = () => {
      if (record === undefined || [...record.voters, ...(hasty ? [] : record.sources)].includes(host.name)) return
      const epoch = partition === undefined ? record.epoch : activationEpoch(record.epoch + 1, 0) - 1
      toReplica(stepReplica(copy, waiting, { type: 'forget', epoch }))
    }
    const toRequest = (from: string, request: ReplicaRequest) => {
      // In a partition, a read fences only the partition's earlier epochs, and not the earlier activations in the same epoch.
      const isRead = partition !== undefined && request.kind === 'read'
      const { fence } = copy
      const effects = stepReplica(copy, waiting, { type: 'request', from, request })
      if (isRead) copy.fence = Math.max(fence, activationEpoch(partitionEpochOf(request.epoch), 0))
      toReplica(effects)
    }
    host.observe('copy', { fence: copy.fence, ...copy.held })
    for (const [, register] of registers) if (register.decision !== undefined) learn(decode(register.decision.value))

    const toReplica = (effects: ReplicaEffect[]) => {
      for (const effect of effects) {
        if (effect.type === 'reply') host.send(effect.to, { kind: 'answer', reply: effect.reply } as Message)
        else if (effect.type === 'promised') {
          const held = partition === undefined ? effect.held : { epoch: record && isSettled(record) ? record.epoch : 0, seq: 0 }
          runAgreement({ type: 'reported', id: effect.id, report: encode(held) })
        } else if (effect.type === 'refused') runAgreement({ type: 'reported', id: effect.id, report: undefined })
        else {
          const kept = { fence: copy.fence, ...copy.held }
          const persisted = () => {
            host.observe('copy', kept)
            toReplica(stepReplica(copy, waiting, { type: 'persisted', id: effect.id }))
            if (waiting.after.size > 0 || copy.log.length < FOLD) return
            Object.assign(copy, { base: fold(copy.base, copy.log), log: [] })
            writeCopy(
              () => {},
              () => {}
            )
          }
          writeCopy(persisted, () => toReplica(stepReplica(copy, waiting, { type: 'unpersisted', id: effect.id })))
        }
      }
    }
    const writeCopy = (done: () => void, failed: () => void) =>
      write('copy', { ...copy, held: { ...copy.held }, log: [...copy.log] }, done, failed)
    const write = (key: string, value: unknown, done: () => void, failed: () => void) => {
      const since = failures
      host.write(key, value, done, () => {
        // A replica must only report what is on disk, so it reverts to the disk's contents. Writes that fail along with the first one must
        // not revert it again, because new writes may have been requested since.
        if (since === failures) {
          failures++
          Object.assign(copy, stored())
        }
        failed()
      })
    }
    const endIfSafe = (): boolean => {
      const round = ending && owner !== undefined ? lastRound(owner) : undefined
      // An actor in a partition may be activated again while a commit of its last activation is still in flight.
      if (round === undefined && !(ending && owner !== undefined && partition !== undefined)) return false
      if (!reliable(owner!, host.name)) reliableFrom = owner!.record.epoch + 1
      resting = { epoch: termOf(owner!), round: round ?? 0 }
      owner = undefined
      host.setTimer('wake', host.random.float() * SLEEP)
      return true
    }
    const runOwner = (event: OwnerEvent) => {
      const current = owner
      if (current === undefined) return
      const { epoch } = current.record
      for (const effect of stepOwner(current, event, { now: host.now() })) {
        if (effect.type === 'send') host.send(effect.to, { kind: 'request', request: effect.request } as Message)
        else if (effect.type === 'setTimer') host.setTimer('owner', effect.delay)
        else if (effect.type === 'safe')
          host.observe('acked', { epoch, value: values.get(effect.id), owner: `${host.name}/${host.bootCount}` })
        else if (effect.type === 'lost') owner = undefined
        else if (effect.type === 'recovered') {
          host.observe('recovered', { epoch, values: valuesOf(effect.base, effect.log) })
          host.setTimer('write', 1)
          // The owner announces the end of a transfer only after it has copied the partition's other actors.
          const settled = { kind: 'settled', record: { ...current.record, epoch: termOf(current), sources: current.record.voters } }
          if (partition !== undefined) host.later(host.random.float() * TRANSFER, () => names.map(to => host.send(to, settled)))
        }
      }
      if (endIfSafe()) return
      if (current.log.length < 2 * FOLD || current.phase !== 'serving') return
      const entries = current.log.length - FOLD
      stepOwner(current, { type: 'folded', base: fold(current.base, current.log.slice(0, entries)), entries }, { now: host.now() })
    }
    const activate = (decided: EpochRecord, round = 0) => {
      // Nothing is written until the state has been recovered.
      host.cancelTimer('write')
      ending = false
      if (partition === undefined) owner = createOwner(NAME, decided, round)
      else owner = createOwner(NAME, { ...decided, epoch: activationEpoch(decided.epoch, ++activations) })
      if (resting?.epoch !== decided.epoch) reliableFrom = owner.record.epoch
      const resumes = partition !== undefined && waiting.after.size === 0 && canResume(copy, reliableFrom, decided.epoch)
      runOwner(resumes ? { type: 'resume', replica: { held: { ...copy.held }, base: copy.base, log: copy.log } } : { type: 'begin' })
    }
    const votersAfter = (old: string[], dead: string[] | undefined) => {
      if (replicas === undefined) return old
      const alive = names.filter(n => !old.includes(n) || (dead === undefined ? host.random.float() > 0.6 : !dead.includes(n)))
      return nextVoters(NAME, old, replicas, { staying: alive, alive, known: names })
    }
    const runAgreement = (event: AgreementEvent) => {
      for (const effect of agreementStep(agreement, event, { now: host.now(), random: host.random })) {
        switch (effect.type) {
          case 'send':
            host.send(effect.to, { kind: 'agreement', message: effect.message } as Message)
            break
          case 'setTimer':
            host.setTimer(`a:${effect.id}`, effect.delay)
            break
          case 'cancelTimer':
            host.cancelTimer(`a:${effect.id}`)
            break
          case 'persist':
            write(
              effect.key,
              effect.value,
              () => runAgreement({ type: 'persisted', id: effect.id }),
              () => runAgreement({ type: 'unpersisted', id: effect.id })
            )
            break
          case 'report': {
            const epoch = Number(effect.key.slice(NAME.length + 1))
            toReplica(stepReplica(copy, waiting, { type: 'promise', id: effect.id, epoch: partition ? activationEpoch(epoch, 0) : epoch }))
            break
          }
          case 'choose': {
            const { before, epoch, forced, dead } = proposals.get(effect.id)!
            const reports = effect.reports.map(({ peer, report }) => ({ peer, held: decode(report) as Position }))
            let sources = sourcesOf(before, reports)
            if (forced !== undefined) {
              const newest = pick(epoch, reports)
              if ('behind' in newest) {
                const id = effect.id
                host.later(1, () => {
                  runAgreement({ type: 'abort', id })
                  proposals.delete(id)
                  recover(forced, newest.behind + 1)
                })
                break
              }
              sources = newest.from === undefined ? [] : [newest.from.peer]
              host.observe('forced', { epoch, from: newest.from?.held ?? { epoch: 0, seq: 0 } })
            }
            const chosen = {
              epoch,
              owner: forced === undefined ? host.name : '',
              bootId: String(host.bootCount),
              voters: forced ?? votersAfter(before?.voters ?? first, dead),
              sources,
              runs: false
            }
            Object.assign(chosen, partition?.(before, reports, chosen.voters))
            host.later(1, () => runAgreement({ type: 'chosen', id: effect.id, ballot: effect.ballot, value: encode(chosen) }))
            break
          }
          case 'decided':
            learn(decode(effect.decision.value))
            forgetUnneeded()
            break
          case 'done': {
            const proposal = proposals.get(effect.id)
            if (effect.decision === undefined || !proposals.delete(effect.id)) break
            // A node that is now gone had started this epoch.
            if (proposal?.forced !== undefined && !effect.mine) recover(proposal.forced)
            const decided = decode(effect.decision.value) as EpochRecord
            if (!owns(decided, host.name, String(host.bootCount)) || decided.epoch < (record?.epoch ?? 0)) break
            activate(decided)
            break
          }
          case 'failed':
            proposals.delete(effect.id)
            break
        }
      }
    }
    const propose = (id: string, proposal: Proposal, voters: string[], quorum: number) => {
      proposals.set(id, proposal)
      const key = `${NAME}/${proposal.epoch}`
      runAgreement({ type: 'propose', id, key, voters, learners: names, quorum, grace: 300, deadline: 5000 })
    }
    const recover = (survivors: string[], least = 0) => {
      if (record === undefined) return
      const forced = record.voters.filter(v => survivors.includes(v))
      if (forced.length > record.voters.length / 2) return
      const epoch = Math.max(least, record.epoch + 1)
      propose(`recover-${++calls}`, { before: record, epoch, forced }, record.voters, forced.length)
    }
    return {
      receive(from, received) {
        const message = received as Message
        if (message.kind === 'agreement') runAgreement({ type: 'message', from, message: message.message })
        else if (message.kind === 'request') toRequest(from, message.request)
        else if (message.kind === 'answer') runOwner({ type: 'reply', from, reply: message.reply })
        else if (message.record.epoch === record?.epoch) {
          record = { ...record, sources: record.voters }
          forgetUnneeded()
        }
      },
      timer(id) {
        if (id.startsWith('a:')) return runAgreement({ type: 'timer', id: id.slice(2) })
        if (id === 'owner') return runOwner({ type: 'timer', id: 'resend' })
        if (id === 'wake') {
          const goesOn = owner === undefined && proposals.size === 0 && record !== undefined && record.epoch === resting?.epoch
          return goesOn
            ? activate(partition ? record! : { ...record!, sources: record!.voters }, forgetful ? 0 : resting!.round)
            : undefined
        }
        if (owner === undefined) return
        if (ending) return
        const value = `${host.name}/${host.bootCount}/${++writes}`
        values.set(writes, value)
        host.observe('wrote', { epoch: owner.record.epoch, value, owner: `${host.name}/${host.bootCount}` })
        runOwner({ type: 'commit', id: writes, entry: encode(value) })
        host.setTimer('write', WRITE)
      },
      snapshot: () => [
        [snapshotOf(agreement), proposals, calls],
        [copy, record, reliableFrom, failures],
        [owner, ending, resting, activations, values]
      ],
      command(name, { survivors, dead }: { survivors?: string[]; dead?: string[] }) {
        if (name === 'recover') return recover(survivors!)
        if (name === 'rest') {
          ending = true
          endIfSafe()
          return
        }
        // A node has at most one activation of an actor.
        if (owner !== undefined || proposals.size > 0) return
        const voters = record?.voters ?? first
        propose(`claim-${++calls}`, { before: record, epoch: (record?.epoch ?? 0) + 1, dead }, voters, Math.floor(voters.length / 2) + 1)
      }
    }
  }
}
