// The public types of access to a mesh. This file imports nothing, so that commands which only talk to a node start quickly.

/** The roles of named tokens. Each permits everything that those before it do. */
export const ROLES = ['read', 'submit', 'admin'] as const
export type Role = (typeof ROLES)[number]

/** The beginning of every named token, which is also the version of its format. */
export const TOKEN_PREFIX = 'user1.'

/** In the specification of a job with an upload, this prefix turns an absolute path of the client into that of the uploaded copy. */
export const UPLOAD_PREFIX = '/@upload'

/** The person on whose behalf a node acts. */
export interface Caller {
  name: string
  role: Role
  /** The id of the named token that the person has used, if any. */
  token?: string | undefined
}

/** A named token. Its secret is not stored anywhere. */
export interface TokenInfo {
  id: string
  /** The person who owns the jobs that are submitted with the token. Several tokens may have one name. */
  name: string
  role: Role
  /** Milliseconds since 1970, like `expires` and `revoked`. */
  created: number
  expires: number
  revoked?: number
  /** Who created it, and the peer id of the node on which they did. */
  createdBy: string
  node: string
}

/** An administrative action. */
export interface AuditEntry {
  /** Milliseconds since 1970. */
  time: number
  /** The person, and the id of the named token that they used, if any. */
  user: string
  token?: string | undefined
  /** The request, such as `POST /v1/policy`. */
  action: string
  detail?: string | undefined
  /** The HTTP status of the response. */
  status: number
  /** The node that carried out the action. */
  host: string
}

export interface TokenOptions {
  name: string
  role: Role
  /** The token's lifetime in milliseconds. @default 365 days */
  ttl?: number | undefined
  /** Who creates it. @default the user that runs the node */
  caller?: Caller | undefined
  signal?: AbortSignal
}

/** Manages who may use a mesh without being a member. A warning names the nodes that have not confirmed a change. */
export interface AccessService {
  /** Creates a token that the HTTP servers of all nodes accept. Only this call returns its secret. @throws InvalidParametersError */
  createToken(options: TokenOptions): Promise<TokenInfo & { token: string; warnings: string[] }>
  /** Returns the tokens that have not expired, oldest first, including the revoked ones. */
  tokens(options?: { signal?: AbortSignal }): Promise<TokenInfo[]>
  /**
   * @param token - a token's id, or a name that only one valid token has
   * @throws NotFoundError, or InvalidParametersError if several tokens have the name
   */
  revokeToken(token: string, options?: { signal?: AbortSignal }): Promise<TokenInfo & { warnings: string[] }>
  /** Returns the token that has this secret, even if it has been revoked. */
  findToken(secret: string, options?: { signal?: AbortSignal }): Promise<TokenInfo | undefined>
  /** Returns the latest administrative actions on all live nodes, oldest first. @param options.limit - up to 5000, 100 by default */
  audit(options?: { limit?: number | undefined; signal?: AbortSignal }): Promise<{ entries: AuditEntry[]; warnings: string[] }>
  /** Adds an action to the node's log. Only a node in this process has this method. */
  record?(entry: Omit<AuditEntry, 'time' | 'host' | 'user'> & { user?: string | undefined }): void
  /** Describes an invite for that log, without its secret. Only a node in this process has this method. */
  describeInvite?(token: string): string
}
