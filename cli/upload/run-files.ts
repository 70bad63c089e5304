import { PRETRAINED_SETTINGS } from '../../inference/types.ts'

const MODEL_FILES = /^(config\.json|pretrained|model\.(safetensors|description\.json)|model(\/(?!weights\.safetensors$)[^/]+)?)$/

/** Whether testing and serving read this file or folder of a finished run. */
export function isReadFromRun(name: string): boolean {
  return MODEL_FILES.test(name) || PRETRAINED_SETTINGS.test(name)
}
