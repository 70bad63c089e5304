import { randomUUID } from 'node:crypto'
import { z } from 'zod'
import { InvalidParametersError } from '../../common/index.ts'
import { usable } from '../../mesh/index.ts'
import type { RuntimeContext } from '../activation/index.ts'
import { type ActorType, actor, call } from '../definition.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { deviceKey } from './key.ts'
import { type DevicePeer, type MeshNode, VIEW_ACTOR, type ViewReply } from './view.ts'

const querySchema = z.object({ actor: z.string().max(64), except: z.string(), since: z.string() }).partial()

/** Defines the actor that answers `nodes()` and `peers()` from what the members have published, without asking them. */
export function viewActor({ mesh, kind }: Pick<RuntimeContext, 'mesh' | 'kind'>): ActorType<any> {
  let revision = ''
  const changed = (): void => {
    revision = randomUUID()
  }
  return actor(VIEW_ACTOR, {
    create({ signal }) {
      changed()
      for (const off of [mesh.onMembers(changed), mesh.onCapabilities(changed)]) signal.addEventListener('abort', () => off())
    },
    calls: {
      read: call(querySchema, (_, { actor, except, since }): ViewReply<MeshNode | DevicePeer> => {
        if (since === revision) return { revision }
        if (actor === undefined) return { revision, list: nodesOf(mesh) }
        return { revision, list: peersOf({ mesh, kind }, actor).filter(({ key }) => key !== except) }
      })
    }
  })
}

function nodesOf(mesh: RuntimeMesh): MeshNode[] {
  const nodes = mesh.alive().toSorted()
  return nodes.flatMap(node => {
    const capabilities = mesh.capabilities(node)
    // A member that has just joined is listed once its devices are known.
    if (capabilities === undefined) return []
    const { labels, held = {} } = capabilities
    const devices = usable(capabilities.devices).map(({ id, kind, name, memory }) => {
      return { id, kind, name, ...(memory !== undefined && { memory }), free: held[id] === undefined }
    })
    return { node, host: mesh.hostName(node), self: node === mesh.peer, labels, devices }
  })
}

/** A per-device actor runs exactly where it holds a lease. */
export function peersOf({ mesh, kind }: Pick<RuntimeContext, 'mesh' | 'kind'>, actor: string): DevicePeer[] {
  const definition = kind(actor)?.definition
  if (definition !== undefined && definition.placement !== 'each-device')
    throw new InvalidParametersError(`${actor} has no peers; name an actor type that has placement: 'each-device'`)
  const nodes = mesh.alive().toSorted()
  return nodes.flatMap(node => {
    const { devices = [], held = {} } = mesh.capabilities(node) ?? {}
    const host = mesh.hostName(node)
    const places = devices.map(({ id }) => ({ key: deviceKey(node, id), node, host, device: id }))
    return places.filter(({ key, device }) => held[device] === `${actor}/${key}`)
  })
}
