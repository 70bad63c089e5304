// The key of a per-device actor names its place, so any node can route a call to it without a lookup.

export function deviceKey(node: string, device: string): string {
  return `${node}/${device}`
}

/** Returns the peer id and the device id in a key, or undefined if it is not the key of a per-device actor. */
export function parseDeviceKey(key: string): { node: string; device: string } | undefined {
  const [, node, device] = /^([^/]+)\/([cg]pu:\d+)$/.exec(key) ?? []
  return node === undefined || device === undefined ? undefined : { node, device }
}
