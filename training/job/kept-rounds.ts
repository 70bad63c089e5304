// Protocol cores read this feature, so it is apart from features.ts, whose imports do I/O.

/** The feature of a job whose trainers keep their local steps when the group changes. One that release 0.4.0 has submitted lacks it. */
export const LOCAL_STEPS_FEATURE = 'rounds:kept'
