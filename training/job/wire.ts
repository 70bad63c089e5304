/*
 * The trainers of a generation speak the lowest wire version that any of them has. Version 1 is that of release 0.7.0, whose trainers choose
 * among older protocols by the job's record. From version 2 on, neither the kind of job nor the format of its stored state matters.
 *
 * The version is not in the generation's record, because a node of an earlier release drops the fields that it does not know.
 */
import type { JobRecord } from './records.ts'

/** The feature of a job whose trainers keep their local steps when the group changes. One that release 0.4.0 has submitted lacks it. */
export const LOCAL_STEPS_FEATURE = 'rounds:kept'
/** The features of every script's job since release 0.6.0 and since 0.7.0, even if it resumes a run of an earlier format. */
export const SCRIPT_FORMAT_4_FEATURE = 'script:4'
export const SCRIPT_FORMAT_5_FEATURE = 'script:5'

/** The protocols of one generation. */
export type Wire = ReturnType<typeof wireOf>

/** To change a protocol, raise `WIRE_VERSION` unless this release has done so, and add a field here that asks for that version. */
export function wireOf(version: number, { requires = [], script }: Pick<JobRecord, 'requires' | 'script'>) {
  const asScriptOf06 = version >= 2 || requires.includes(SCRIPT_FORMAT_4_FEATURE)
  const asScriptOf07 = version >= 2 || requires.includes(SCRIPT_FORMAT_5_FEATURE)
  const asRunOf06 = version >= 2 || (script?.format ?? 0) >= 4
  return {
    version,
    /** A script's tensors may be summed node by node, between device groups with a codec, and natively in 16 bits. */
    sumsTensorsByNode: asScriptOf06,
    sumsRoundsNatively: asScriptOf07,
    leavesZerosOutOfSmallSums: asScriptOf07,
    /** The native sum may leave out zeros and empty bits. */
    packsGradients: version >= 2,
    votesThroughNodes: asScriptOf07,
    votesWithDeviceHashes: asScriptOf07,
    repairsInPieces: asScriptOf07,
    sharesValidations: asScriptOf07,
    /** Scripts compare their imported code around a validation. */
    comparesCode: version >= 2,
    /** A script's replicas are repaired from the main trainer's, and not from rank 0's. */
    repairsFromMain: asRunOf06,
    /** A timing for `--balance` includes the part of a step that does not depend on its samples. */
    sendsFixedTimes: asRunOf06
  }
}
