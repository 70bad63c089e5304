/** The maximum size of a register's key in UTF-8. */
export const MAX_KEY_BYTES = 256
/** The maximum size of a value. It is large because a job's group lists all of its trainers and their addresses. */
export const MAX_VALUE_BYTES = 1024 * 1024
/** The maximum size of the report in a promise. */
export const MAX_REPORT_BYTES = 64 * 1024
/** The maximum number of voters of one register. */
export const MAX_VOTERS = 4096
/** The maximum number of registers on one node. `forget` frees space. */
export const MAX_REGISTERS = 10_000
/** The maximum total size of the values in one node's registers. */
export const MAX_HELD_BYTES = 64 * 1024 * 1024
/** The maximum number of concurrent proposals and queries of one node. */
export const MAX_PROPOSALS = 256
/** The maximum number of concurrent requests to the application for a report. */
export const MAX_REPORTING = 256
/** The maximum number of replies that wait for their promise or vote to reach the disk. */
export const MAX_WAITING = 1024
/** The maximum size of a message in bytes: a value, a report and the envelope. */
export const MAX_AGREEMENT_MESSAGE = MAX_VALUE_BYTES + MAX_REPORT_BYTES + 4096
