const marked = new WeakSet<object>()

/** Makes `error instanceof InvalidParametersError` hold for an error of another class, where an earlier release threw that class. */
export function markAlsoInvalid(error: Error): void {
  marked.add(error)
}

export function isAlsoInvalid(value: unknown): boolean {
  return marked.has(value as object)
}
