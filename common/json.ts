const STRING = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?/g

/**
 * Parses JSON whose keys come from a user. It gives the results and errors that `JSON.parse` is specified to give.
 *
 * The V8 of Node.js 24.19 and 26.10 compares the raw text of an escaped key with the keys of earlier objects. After `{"\\":1}`, it reads
 * the key of `{"\n":1}` as a backslash too. A key that is wrong in this way always contains a backslash, so only such a result is in doubt.
 */
export function parseJson(text: string): any {
  const value = JSON.parse(text)
  return text.includes('\\') && hasKeyWithBackslash(value) ? parseWithNumberedKeys(text) : value
}

function hasKeyWithBackslash(value: unknown): boolean {
  for (const container of containersIn(value)) {
    if (!Array.isArray(container) && Object.keys(container).some(key => key.includes('\\'))) return true
  }
  return false
}

/** Replaces each key by a number while the text is parsed, so that none has an escape. */
function parseWithNumberedKeys(text: string): unknown {
  const keys: string[] = []
  const numbered = text.replace(STRING, (match, string, colon) => (colon ? `"k${keys.push(JSON.parse(string)) - 1}":` : match))
  const root = [JSON.parse(numbered)]
  const restore = ([key, value]: [string, unknown]) => [keys[Number(key.slice(1))], value]
  // Children come before their parents, which then copy the restored ones.
  for (const container of containersIn(root).reverse()) {
    for (const [key, child] of Object.entries(container)) {
      if (isContainer(child) && !Array.isArray(child)) Reflect.set(container, key, Object.fromEntries(Object.entries(child).map(restore)))
    }
  }
  return root[0]
}

/** Lists the objects and arrays in a value, parents first. It does not recurse, because JSON can be nested more deeply than the stack. */
function containersIn(value: unknown): object[] {
  const containers = isContainer(value) ? [value] : []
  for (const container of containers) {
    for (const child of Array.isArray(container) ? container : Object.values(container)) if (isContainer(child)) containers.push(child)
  }
  return containers
}

function isContainer(value: unknown): value is object {
  return typeof value === 'object' && value !== null
}
