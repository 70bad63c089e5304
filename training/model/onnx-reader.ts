/**
 * Chooses the version of the ONNX reader for a job. Version 1 trains every float initializer as it is stored, and version 2 undoes the
 * exporter's optimizations. A job has a marker file if it uses version 2 and the two differ. A checkpoint with the parameters of version 1
 * keeps that version, and so does a job that selects a parameter by a name that only version 1 gives it.
 */
import { join } from 'node:path'
import { GradmeshError } from '../../common/index.ts'
import { type Graph, nameMatcher, type ReadModel, readOnnxFile } from '../../models/index.ts'
import { readSafetensors } from '../checkpoint/safetensors.ts'
import type { CollectOptions, ModelFile } from './source.ts'

export const READER_MARKER: ModelFile = {
  name: 'onnx-reader-2',
  content: new TextEncoder().encode('This job reads its model with version 2 of the ONNX reader of gradmesh.\n')
}

/** Returns whether the job of a model that was read from `path` needs {@link READER_MARKER}. */
export async function needsNewerReader(path: string, { graph, differs }: ReadModel, options: CollectOptions): Promise<boolean> {
  const { resume, freeze = [], patterns = [], signal } = options
  if (!differs) return false
  const saved = resume === undefined ? undefined : await savedNames(resume)
  const namesOf = ({ parameters, states }: Graph) => new Set([...parameters.keys(), ...states.keys()])
  const now = namesOf(graph)
  const selectable = [...graph.parameters.keys(), ...(graph.frozen ?? [])]
  const unmatched = patterns.map(nameMatcher).filter(pattern => !selectable.some(name => pattern.test(name)))
  if (saved === undefined && unmatched.length === 0) return true
  const before = namesOf((await readOnnxFile(path, { signal, verbatim: true })).graph)
  if (unmatched.some(pattern => [...before].some(name => pattern.test(name)))) return false
  if (saved === undefined) return true
  const frozen = freeze.map(nameMatcher)
  const missing = [...now].some(name => !saved.includes(name) && !frozen.some(pattern => pattern.test(name)))
  const isVersion1 = saved.every(name => before.has(name)) && (missing || saved.some(name => !now.has(name)))
  return !isVersion1
}

/** Returns the names of the parameters and running statistics in a checkpoint. */
async function savedNames(resume: string): Promise<string[] | undefined> {
  try {
    const { tensors } = await readSafetensors(join(resume, 'state.safetensors'))
    return [...tensors.keys()].filter(name => !name.startsWith('@'))
  } catch (error) {
    // The check of the checkpoint reports what is wrong with it.
    if (error instanceof GradmeshError) return undefined
    throw error
  }
}
