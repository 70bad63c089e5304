/**
 * Asserts a condition that only a bug in gradmesh can break. Input from users and peers gets one of the error classes instead.
 *
 * @param claim - what must be true, as a sentence
 */
export function invariant(condition: unknown, claim: string): asserts condition {
  if (!condition) throw new Error(`internal error: expected that ${claim}`)
}
