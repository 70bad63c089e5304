/**
 * What a script's state lacks in the formats of earlier releases. A job loads such a checkpoint by the names of its tensors, takes the
 * missing ones from the script, and then follows the current rules.
 *
 * | Format | Release | What it lacks, besides what the later ones lack |
 * | --- | --- | --- |
 * | 1 | 0.3.0 | The frozen parameters of an optimizer |
 * | 2 | 0.4.0 | Parameters that an optimizer gets later, the buffers of untrained modules, and the current digest of the data |
 * | 3 | 0.5.0 | Places for small buffers that are not persistent |
 * | 4, 5 | 0.6.0, 0.7.0 | Parameters that Lightning's callbacks give to the optimizer |
 * | 6 | 0.8.0 | Nothing |
 */

/** The format that this release writes. */
export const SCRIPT_FORMAT = 7

const FIRST_WITH_DIGEST = 3

/** Returns the format of a stored script if it is an earlier one. Release 0.3.0 has stored no number. */
export const earlierFormatOf = (format = 1): number | undefined => (format < SCRIPT_FORMAT ? format : undefined)

/** Whether the digest of a script's data can be compared with one that this release computes. */
export const hasCurrentDigest = (earlierFormat: number | undefined): boolean => (earlierFormat ?? SCRIPT_FORMAT) >= FIRST_WITH_DIGEST

/** Returns the line with which a job reports that it continues a run of that format. */
export function describeTranslation(earlierFormat: number): string {
  const data = hasCurrentDigest(earlierFormat) ? '' : ", and cannot check that the data is still the run's"
  return `an earlier release has begun this run; the job continues from its state under this release's rules${data}`
}
