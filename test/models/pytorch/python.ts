// bench/allreduce.ts still imports this file. New code uses test/interop/programs.ts.
import { findPython } from '../../interop/programs.ts'

export async function pythonWithTorch(): Promise<{ python: string } | { reason: string }> {
  const { path, skip } = findPython('torch')
  return skip === false ? { python: path } : { reason: skip }
}
