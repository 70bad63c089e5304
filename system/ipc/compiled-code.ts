/** The loader of the bundles defines this. A module that runs by itself does not have it. */
declare const RUNNING_BUNDLE: { saveCode(): void; endStartup(): void } | undefined

/**
 * Keeps the code that V8 has compiled in this thread, so that its next start is faster. That happens by itself on exit, but children are
 * usually killed. It does nothing if an earlier run has kept about as much, or if this one is no longer starting.
 */
export function saveCompiledCode(): void {
  if (typeof RUNNING_BUNDLE !== 'undefined') RUNNING_BUNDLE.saveCode()
}

/** Saves the compiled code now instead of on a timer, which would block the event loop while peers depend on it. */
export function endStartup(): void {
  if (typeof RUNNING_BUNDLE !== 'undefined') RUNNING_BUNDLE.endStartup()
}
