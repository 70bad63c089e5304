/** Runs a caller's callback. If it throws, the error surfaces as an uncaught exception instead of breaking the channel. */
export function shield(callback: () => void): void {
  try {
    callback()
  } catch (error) {
    queueMicrotask(() => {
      throw error
    })
  }
}
