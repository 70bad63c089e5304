import { basename } from 'node:path'

/** Returns the sanitized name under which a job stores the file at `path`. */
export function modelFileName(path: string): string {
  return basename(path)
    .replace(/[^\w.-]/g, '_')
    .slice(-100)
    .replace(/^[.-]/, '_')
}

export function isSafetensors(path: string | undefined): path is `${string}.safetensors` {
  return path !== undefined && /\.safetensors$/i.test(path)
}

/** Returns the name under which a job stores its file of initial weights. */
export function weightsFileName(path: string): string {
  return isSafetensors(path) ? 'weights.safetensors' : 'weights.caffemodel'
}
