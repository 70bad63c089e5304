import { PYTORCH_ENGINE } from '../training/engines/pytorch/names.ts'
import { ARCHITECTURE_FEATURE, KERAS_FEATURE } from '../training/hosting.ts'
import type { PytorchSettings } from './pytorch-model.ts'

/** The feature of a job whose model has `parts`. A node without it would load the whole model. */
const PARTS_FEATURE = 'field:shard'

/** Returns the features that a node needs to run a module. */
export function featuresOf({ parts, keras, architecture }: PytorchSettings): string[] {
  const settings = Object.entries({ [PARTS_FEATURE]: parts, [KERAS_FEATURE]: keras, [ARCHITECTURE_FEATURE]: architecture })
  return [`engine:${PYTORCH_ENGINE}`, ...settings.flatMap(([feature, setting]) => (setting === undefined ? [] : feature))]
}
