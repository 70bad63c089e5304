import type { Test } from 'tap'
import type { ActorType } from '../../../actors/index.ts'
import { keyOn, Meshes } from '../meshes.ts'

/** Two nodes with the given types. `remote` returns a handle on one node to an actor on the other. */
export async function world(t: Test, ...types: ActorType<any>[]) {
  const meshes = await Meshes.of(t, ['a', 'b'])
  for (const runtime of meshes.runtimes) for (const type of types) runtime.register(type)
  const { runtime } = meshes.node('a')
  return {
    runtime,
    remote: <Calls extends Record<string, any>>(type: ActorType<Calls>) => runtime.at(type, keyOn(runtime, type.name, 'b')),
    passivate: ({ actor, key }: { actor: string; key: string }) => Promise.all(meshes.runtimes.map(r => r.deactivate({ name: actor }, key)))
  }
}
