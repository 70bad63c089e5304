/** Decides whether a node has a feature that a job needs. */

/** The feature of a node that allows requirements. */
export const REQUIREMENTS_FEATURE = 'requirements'

const PACKAGES_PREFIX = 'packages@'

/** Returns the feature of a job that has the packages of one node. That node has it, and so has any that may install them. */
export function packagesFeature(peer: string): string {
  return PACKAGES_PREFIX + peer
}

export function isPackagesFeature(feature: string): boolean {
  return feature.startsWith(PACKAGES_PREFIX)
}

/** @param published - the features that the node `peer` publishes */
export function hasFeature(peer: string, published: readonly string[] | undefined, feature: string): boolean {
  if (isPackagesFeature(feature)) return feature === packagesFeature(peer) || published?.includes(REQUIREMENTS_FEATURE) === true
  return published?.includes(feature) === true
}
