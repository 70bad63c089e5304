/**
 * Copies all of `source` to `target` at byte `at`. The caller must check that it fits. `TypedArray.set` falls back to a slow loop if either
 * side is shared memory, whereas this is always one `memmove`.
 */
export function copyBytes(source: Uint8Array, target: Uint8Array, at: number): void {
  Buffer.prototype.copy.call(source, target, at)
}

/** Concatenates two arrays into newly allocated memory. */
export function joined(head: Uint8Array, body: Uint8Array): Uint8Array {
  const whole = Buffer.allocUnsafeSlow(head.length + body.length)
  copyBytes(head, whole, 0)
  copyBytes(body, whole, head.length)
  return whole
}
