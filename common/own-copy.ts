/** Copies bytes that are kept for long. A view, which `slice` of a Buffer also is, would keep a whole frame or pool in memory. */
export function ownCopy(bytes: Uint8Array): Uint8Array {
  return Uint8Array.prototype.slice.call(bytes)
}
