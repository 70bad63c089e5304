import { mapsUnderFaults } from '../maps/scenario.ts'
import { outerSteps } from '../outer-steps.ts'
import type { AsyncWorld, OwnWorld, Scenario } from '../scenario.ts'
import { duellingProposers } from './agreement.ts'
import { oneDiesAtReunion, oneOfTwoDies, otherDiesDuringStart, sidesContinue, twoMachines } from './branches.ts'
import { callsUnderFaults } from './calls.ts'
import { actorsThatSleep, forcedRecovery, ownersUnderFaults, partitionsThatMove, votersThatChange } from './fenced.ts'
import { busyForLong, fullLink, healing, oneGoes } from './membership.ts'
import { actorsOnTheMove } from './placement.ts'
import { processesThatEnd } from './supervision.ts'
import { nodesJoin, partsComeAndGo, startIsLost, trainersComeAndGo, votersHandOver } from './training.ts'

/** Every scenario, with its share of the seeds of a run. */
export const scenarios: { scenario: Scenario | OwnWorld | AsyncWorld; share: number }[] = [
  { scenario: duellingProposers(), share: 0.3 },
  { scenario: callsUnderFaults(), share: 0.15 },
  { scenario: ownersUnderFaults(), share: 0.12 },
  { scenario: votersThatChange(), share: 0.05 },
  { scenario: actorsThatSleep(), share: 0.05 },
  { scenario: partitionsThatMove(), share: 0.05 },
  { scenario: forcedRecovery(), share: 0.05 },
  { scenario: actorsOnTheMove(), share: 0.1 },
  { scenario: processesThatEnd(), share: 0.05 },
  { scenario: mapsUnderFaults(), share: 0.03 },
  { scenario: trainersComeAndGo(), share: 0.06 },
  { scenario: votersHandOver(), share: 0.04 },
  { scenario: partsComeAndGo(), share: 0.03 },
  { scenario: nodesJoin(), share: 0.005 },
  { scenario: twoMachines(), share: 0.04 },
  { scenario: twoMachines({}, { duringStart: true }), share: 0.01 },
  { scenario: otherDiesDuringStart(), share: 0.005 },
  { scenario: sidesContinue(), share: 0.01 },
  { scenario: oneOfTwoDies(), share: 0.005 },
  { scenario: oneDiesAtReunion(), share: 0.005 },
  { scenario: startIsLost(), share: 0.002 },
  { scenario: outerSteps('async-diloco'), share: 0.05 },
  { scenario: outerSteps('decoupled-diloco'), share: 0.05 },
  { scenario: healing(), share: 0.15 },
  { scenario: fullLink(), share: 0.005 },
  { scenario: oneGoes(), share: 0.19 },
  { scenario: busyForLong(), share: 0.01 }
]
