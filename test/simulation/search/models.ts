// The scripts of the exhaustive search, and their bounds. A script allows three to five faults without a delay or a crash, or one to three
// with up to one of each, and has between 68,000 and 819,000 states.
import { nextPartition } from '../../../actors/fenced/partitions/partition-core.ts'
import { slotName } from '../../../jobs/coordinator/members.ts'
import { AcknowledgedSurvive } from '../checkers/acknowledged-survive.ts'
import { AllPartsOrNone } from '../checkers/all-parts-or-none.ts'
import { EpochsRise } from '../checkers/epochs-rise.ts'
import { OneDecision } from '../checkers/one-decision.ts'
import { OneWriter } from '../checkers/one-writer.ts'
import { PromisesKept } from '../checkers/promises-kept.ts'
import { StepsOnce } from '../checkers/steps-once.ts'
import { type AgreementProgramOptions, agreementProgram } from '../programs/agreement.ts'
import { type FencedProgramOptions, fencedProgram } from '../programs/fenced.ts'
import { type TrainingProgramOptions, trainingProgram } from '../programs/training.ts'
import * as broken from '../variants.ts'
import type { Input } from './node.ts'
import type { Bounds, Model } from './search.ts'

export interface Subject {
  /** What the script does. */
  description: string
  bounds: Bounds[]
  real: Model
  /** The variants that the search must catch within the same bounds, by their bug. */
  broken: Record<string, Model>
}

const THREE = ['a', 'b', 'c']
/** The fourth node can replace a voter. */
const FOUR = [...THREE, 'd']

function subject<Options>(
  description: string,
  bounds: Bounds[],
  model: (options: Options | undefined) => Model,
  variants: Record<string, Options>
): Subject {
  const broken = Object.fromEntries(Object.entries(variants).map(([bug, options]) => [bug, model(options)]))
  return { description, bounds, real: model(undefined), broken }
}

const command = (node: string, name: string, details: unknown = {}): Input => ({ type: 'command', node, name, details })

function register(script: string[][]) {
  const details = { key: 'key', voters: THREE, learners: THREE }
  return (options?: AgreementProgramOptions): Model => ({
    nodes: THREE,
    boot: agreementProgram(options),
    checkers: () => [new OneDecision(), new PromisesKept()],
    script: script.map(nodes => nodes.map(node => command(node, 'propose', details))),
    waits: /^grace:/,
    retries: /^(resend|backoff):/
  })
}

/** One of the nodes claims the actor. It replaces the voter `dead`, if that is given. */
const claim = (nodes: string[], ...dead: string[]) => nodes.map(node => command(node, 'claim', { dead }))
/** One of the nodes writes, if it has an activation. */
const write = (nodes: string[]) => nodes.map((node): Input => ({ type: 'timer', node, id: 'write' }))
const PASSIVATE = [command('a', 'rest')]

function fenced(nodes: string[], script: Input[][], base: FencedProgramOptions = {}) {
  return (options?: FencedProgramOptions): Model => ({
    nodes,
    boot: fencedProgram(nodes, { replicas: 3, ...base, ...options }),
    checkers: () => [new OneWriter(), new EpochsRise(), new AcknowledgedSurvive()],
    script,
    waits: /^(a:grace:|wake$)/,
    retries: /^(a:(resend|backoff):|owner$)/
  })
}

const partOf = (node: string) => FOUR.indexOf(node) % 2

/** One of the nodes proposes one of the groups, each written as its nodes. The new voters are the first three nodes. */
function propose(nodes: string[], groups: string[], isSplit = false): Input[] {
  const memberOn = (node: string) => ({
    trainer: `${node}.1.1`,
    node,
    slot: slotName({ node, device: 'cpu0' }),
    endpoints: [],
    ...(isSplit && { part: partOf(node) })
  })
  return nodes.flatMap(node => groups.map(group => command(node, 'propose', { members: [...group].map(memberOn), alive: THREE })))
}

/** Each generation takes at most one step. */
function job(nodes: string[], script: Input[][], isSplit = false) {
  const split = { replica: { parts: 2, oneNode: false }, scripted: { partOf } }
  return (options?: TrainingProgramOptions): Model => ({
    nodes,
    boot: trainingProgram(nodes, 'all', { maxSteps: 1, scripted: { partOf: () => undefined }, ...(isSplit && split), ...options }),
    checkers: () => [isSplit ? new AllPartsOrNone(2) : new StepsOnce()],
    script,
    waits: /^a:grace:/,
    retries: /^(a:(resend|backoff)|trainer):/
  })
}

const PARTITIONED = { partition: nextPartition }
const CHANGES_OF_VOTERS = [claim(['a']), write(['a']), claim(['d'], 'c'), claim(['b'], 'a')]
const PASSIVATIONS = [claim(['a']), write(['a']), PASSIVATE, write(['a']), PASSIVATE]

/** A delay or a crash leads to many more states than a loss, so the runs with the most faults have none. */
const upTo = (faults: number, withDelayAndCrash: number): Bounds[] => [
  { faults, delays: 0, crashes: 0 },
  { faults: withDelayAndCrash, delays: 1, crashes: 1 }
]

export const subjects: Record<string, Subject> = {
  register: subject('3 proposals for one register', upTo(5, 3), register([['a'], ['b'], THREE]), {
    'the quorum is one less than a majority': { quorum: voters => Math.floor(voters / 2) },
    'a proposer ignores earlier votes': { step: broken.ignoresVotes },
    'an acceptor votes at any ballot': { step: broken.votesAtAnyBallot },
    'a promise is sent before it is on disk': { lie: true }
  }),
  owners: subject(
    '2 claims of a fenced actor and 2 writes',
    upTo(4, 2),
    fenced(THREE, [claim(['a']), write(['a']), claim(THREE), write(THREE)]),
    {
      "a node uses another node's epoch": { owns: () => true },
      'a replica forgets its fence': { replica: broken.forgetsFence },
      'an owner treats one replica as a majority': { owner: broken.trustsOneReplica }
    }
  ),
  voters: subject('3 claims, 1 write and 2 changes of the voters', upTo(4, 2), fenced(FOUR, CHANGES_OF_VOTERS), {
    'a replica is dropped before the next owner has read it': { hasty: true },
    'an owner writes before its voters have the state': { owner: broken.skipsCopy }
  }),
  passivations: subject('1 claim, 2 writes and 2 passivations', upTo(5, 3), fenced(THREE, PASSIVATIONS), {
    'an activation accepts replies meant for its predecessor': { forgetful: true }
  }),
  'partition-voters': subject(
    '3 claims of a partition, 1 write and 2 changes of the voters',
    upTo(3, 2),
    fenced(FOUR, CHANGES_OF_VOTERS, PARTITIONED),
    { 'the voters change before they have the state': { partition: broken.changesVotersEarly } }
  ),
  'partition-passivations': subject(
    '1 claim of a partition, 2 writes and 2 passivations',
    upTo(5, 3),
    fenced(THREE, PASSIVATIONS, PARTITIONED),
    { 'an actor resumes from a replica that has missed changes': { reliable: () => true } }
  ),
  generations: subject(
    '3 generations of a job',
    upTo(3, 1),
    job(THREE, [propose(['a'], ['a', 'ab']), propose(['b'], ['ab', 'bc']), propose(['c'], ['b', 'abc'])]),
    {
      'a trainer continues after its report': { unfrozen: true },
      'the holders of the state are not asked': { compose: broken.ignoresHolders },
      'a job restarts although a member has some of its steps': { compose: broken.restartsWithoutDonor }
    }
  ),
  returns: subject(
    '5 generations, in which a trainer returns with more steps of another history',
    upTo(3, 1),
    job(
      THREE,
      ['a', 'a', 'b', 'ab', 'ab'].map(group => propose(['c'], [group]))
    ),
    { 'a holder is recognized only by the generation that it has heard of': { compose: broken.ignoresHash, reportsLatest: true } }
  ),
  'job-voters': subject(
    '3 generations and 2 changes of the voters',
    upTo(3, 1),
    job(FOUR, [propose(['a'], ['ab']), [command('a', 'hand over'), command('c', 'hand over')], propose(['d'], ['abc', 'bc'])]),
    {}
  ),
  parts: subject(
    '2 generations of a model in 2 parts',
    upTo(3, 2),
    job(THREE, [propose(['a'], ['ab'], true), propose(['c'], ['ab', 'bc'], true)], true),
    {
      'a part applies a step without waiting for the others': { appliesAlone: true },
      'a generation ignores prepared steps': { compose: broken.ignoresPrepared }
    }
  )
}
