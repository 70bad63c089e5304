/** Parses dataset URIs and the locations in them. This entry point loads no storage and no file format. */

export { refuseCredentials } from './storage/credentials.ts'
export { isHttp, isRemote, joinLocation, schemeOf, splitUrl, toPath } from './storage/location.ts'
export { BUILT_IN_NAMES, joinUri, parseUri, type UriParts, withOptions } from './uri.ts'
