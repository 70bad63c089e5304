// Finds the nodes that can run a type, and says what to do if there are none.
import { InvalidParametersError } from '../../common/index.ts'
import { hasFeatures, meets } from '../placement/placement.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { featuresFor, PYTHON_FEATURE_PREFIX, type PythonTraits } from './traits.ts'

type Members = Pick<RuntimeMesh, 'alive' | 'capabilities'>

export function hostsOf(mesh: Members, features: readonly string[]): string[] {
  return mesh.alive().filter(peer => hasFeatures(mesh.capabilities(peer), features))
}

/** Returns why no live node can run a type, or undefined if one can. */
export function obstacleTo(mesh: Members, name: string, traits: PythonTraits): Error | undefined {
  const { python, needs = {} } = traits
  const features = featuresFor(traits)
  const able = hostsOf(mesh, features)
  if (able.some(peer => meets(mesh.capabilities(peer), needs))) return undefined
  const published = mesh.alive().flatMap(peer => mesh.capabilities(peer)?.features ?? [])
  const versions = new Set(published.filter(feature => feature.startsWith(PYTHON_FEATURE_PREFIX)).map(feature => feature.split(':')[2]))
  const refuse = (why: string) => new InvalidParametersError(`no node can run ${name}, because ${why}`)
  if (versions.size === 0) return refuse('none runs Python; start the nodes with mesh join --python')
  if (!versions.has(python.version)) {
    const advice = `use that version here, or start the nodes with mesh join --python python${python.version}`
    return refuse(`its code is for Python ${python.version} and the nodes have ${[...versions].join(' and ')}; ${advice}`)
  }
  if (able.length === 0) return refuse('none installs requirements; run mesh allow requirements on the nodes')
  const labels = Object.entries(needs.labels ?? {}).map(([label, value]) => `where={"${label}": "${value}"}`)
  const wanted = [...(needs.devices === undefined ? [] : [`gpus=${needs.devices.count}`]), ...labels]
  return refuse(`none with Python ${python.version} meets ${wanted.join(' and ')}; mesh status lists the nodes`)
}
