import type { AccessService, TokenInfo } from '../../node/service-types.ts'
import type { Transport } from '../../web/client/index.ts'

/** Implements the access service by calling a node in another process. */
export function accessClient(transport: Transport): AccessService {
  const get = <T>(path: string, signal?: AbortSignal) => transport.json<T>({ method: 'GET', path, signal })
  const post = <T>(path: string, signal?: AbortSignal, body?: unknown) => transport.json<T>({ method: 'POST', path, body, signal })
  return {
    createToken: ({ name, role, ttl, signal }) => post('/tokens', signal, { name, role, ttl }),
    tokens: options => get('/tokens', options?.signal),
    revokeToken: (token, options) => post(`/tokens/${encodeURIComponent(token)}/revoke`, options?.signal),
    async findToken(token, options) {
      // A server on another machine would carry out another person's requests with the rights of this client's token.
      if (transport.isRemote) return undefined
      return (await post<{ found?: TokenInfo }>('/tokens/find', options?.signal, { token })).found
    },
    audit: ({ limit = 100, signal } = {}) => get(`/audit?limit=${limit}`, signal)
  }
}
