/** What a node needs to share its data with other nodes and to pass their data on to its trainers. */
export { createPace } from '../../pace.ts'
export { BLOCK_BYTES, BlockCache, cacheKey, cacheSizeOf } from '../block-cache.ts'
export { LocalStorage } from '../local.ts'
export { DataRoots, holdsSecrets } from '../roots.ts'
export { servedFileAt, sharedKey } from './manifest.ts'
export { type SharedDataProvider, type SharedJob, serveTrainers } from './socket.ts'
