/** Priorities range from 0 to this value. Higher priorities run first. */
export const MAX_PRIORITY = 9
export const DEFAULT_PRIORITY = 5
/** A waiting job gains one priority level per interval, up to one above {@link MAX_PRIORITY}. */
export const AGING_INTERVAL_MS = 600_000
/** The default time slice in milliseconds: how long a job keeps its devices against jobs of equal priority. */
export const DEFAULT_SLICE = 60_000
/** When people share devices, the usage of each counts half after this long. */
export const USAGE_HALF_LIFE_MS = 600_000
/** How often a running job's usage is reported. A job with a short time slice reports four times per slice. */
export const REPORT_INTERVAL_MS = 5000
