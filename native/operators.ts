import { loadPart, nativeReport } from './addon.ts'
import { artifactOf } from './artifact.mjs'

/** The addon's operators part, which exists only on Linux. */
interface Operators {
  /** Selects the kernels of an instruction set. It returns false if there are none for it on this processor. */
  select(level: string): boolean
}

let library: { path: string | undefined } | undefined

/**
 * Returns the path of the library that adds the addon's operators to an ONNX Runtime session on the CPU. It is undefined if that part is
 * not built, or if it has no kernels for the instruction set in use.
 */
export function operatorLibrary(): string | undefined {
  library ??= { path: loadPart<Operators>('operators').module?.select(nativeReport().level) ? artifactOf('operators') : undefined }
  return library.path
}
