/** Recognizes secrets in variables, arguments and files. Everything that sends or shows a job uses these rules. */

export const MASK = '***'

const SECRET_NAME =
  /(TOKEN|SECRETS?|PASSWORD|PASSWD|PASSPHRASE|CREDENTIALS?|APIKEY|WEBHOOK|_PWD?|(^|_)(KEY|(SSH|SUDO|VNC|S?FTP|SMTP|E?MAIL|PROXY|DB|PG|MYSQL|ADMIN|ROOT|USER)?PASS|PAT|AUTH|AUTHORIZATION|COOKIE|INVITE|JWT))(_|\d*$)/i
/** A variable such as `TOKEN_FILE` or `SSH_AUTH_SOCK` only says where a secret is. */
const LOCATION_NAME = /_(FILE|PATH|DIR|SOCK|LOCATION)$/i
/** A variable such as `SORT_KEY` or `PAD_TOKEN` names a column or a token of a text, unless its value looks random. */
const DATA_NAME =
  /(^|_)((SORT|GROUP|INDEX|SPLIT|METRIC|MONITOR|LOSS|LABELS?|TARGET|TEXT|IMAGE|AUDIO|INPUT|OUTPUT|PROMPT|FEATURES?|COLUMN)_KEY|(PAD|BOS|EOS|UNK|SEP|CLS|MASK)_TOKEN)$/i
/** The keys of Hugging Face, OpenAI, GitHub, GitLab, Slack and AWS, and JSON Web Tokens. */
const SERVICE_TOKEN = /hf_[A-Za-z0-9]{20,}|(sk-|gh[pousr]_|github_pat_|glpat-|xox[a-z]-|AKIA|ASIA)[\w-]{16,}|eyJ[\w-]+\.[\w-]+\.[\w-]+/
/** The invites and the tokens of a mesh. */
const MESH_TOKEN = /gm[12][\w-]{60,}|(user1|actors[12])\.[\w.-]{20,}/
const TOKEN = new RegExp(`^(${SERVICE_TOKEN.source}|${MESH_TOKEN.source})$`)
/** A mesh's shared key, and private keys in the formats of PEM, OpenPGP, PuTTY and age. Code that only names a header has no key after it. */
const PRIVATE_KEY =
  /gradmesh-key-\d+:[\w-]{43}|PRIVATE KEY( BLOCK)?-----(\s|\\[nr]|[\w-]+: [^\n]*\n)+[A-Za-z0-9+/]{40}|^PuTTY-User-Key-File-\d|AGE-SECRET-KEY-1[A-Z0-9]{58}/
/** An invite in a command or a setting, as in the output of `mesh join`. */
const INVITE = /invite[\s\\=:"']+gm[12][\w-]{60,}/i
const URL_PASSWORD = /:\/\/[^\s/:@]*:([^\s/]+)@/g
/** A value such as `1`, `true` or `50256` is a setting rather than a secret, whatever its name. */
const SETTING = /^(.{0,3}|\d{1,5}|true|false|none|null|auto)$/is

/** `--pad_token` and `--label_key` name no secrets, so the value of an argument must also look random, unless its name leaves no doubt. */
const CERTAIN_ARGUMENT = /(PASSWORD|PASSWD|PASSPHRASE|SECRET|(API|ACCESS|SECRET|WANDB)_?KEY|(^|API_|ACCESS_|AUTH_|HUB_|HF_)TOKEN)$/i
const RANDOM_TEXT = /^(?=.*\d.*\d.*\d|[^_]{20})[\w+/=.-]{12,}$/

export function isSetting(value: string): boolean {
  return SETTING.test(value)
}

/** Returns the parts of a variable's value that look like secrets. */
export function secretsIn(name: string, value: string): string[] {
  const telling = RANDOM_TEXT.test(value) ? name : name.replace(DATA_NAME, '')
  const isSecret = (SECRET_NAME.test(telling) && !LOCATION_NAME.test(name)) || isToken(value) || hasPrivateKey(value)
  return [...(isSecret ? [value] : []), ...Array.from(value.matchAll(URL_PASSWORD), ([, password]) => password!)].filter(
    secret => !isSetting(secret)
  )
}

/** Whether a text has the format of a well-known service's token. */
export function isToken(text: string): boolean {
  return TOKEN.test(text)
}

export function hasInvite(text: string): boolean {
  return INVITE.test(text)
}

export function hasPrivateKey(text: string): boolean {
  return PRIVATE_KEY.test(text)
}

/** Returns the secrets in a program's arguments, as in `--hf-token VALUE`, `--api_key=VALUE` or Hydra's `wandb.key=VALUE`. */
export function secretsInArguments(args: readonly string[]): string[] {
  return args.flatMap((argument, i) => {
    const [, own, assigned] = /^[-+]*([\w.-]+)=(.*)$/s.exec(argument) ?? []
    const flag = argument.startsWith('-') ? undefined : /^--?([\w.-]+)$/.exec(args[i - 1] ?? '')?.[1]
    const named: [string | undefined, string][] = [
      [own, assigned ?? ''],
      [flag, argument]
    ]
    return named.flatMap(([given = '', value]) => {
      const name = given.replace(/([a-z])([A-Z])/g, '$1_$2').replace(/[.-]/g, '_')
      return secretsIn(CERTAIN_ARGUMENT.test(name) || RANDOM_TEXT.test(value) ? name : '', value)
    })
  })
}

/** Returns a program's arguments as they may be shown. */
export function maskArguments(args: readonly string[]): string[] {
  const secrets = secretsInArguments(args).sort((a, b) => b.length - a.length)
  return args.map(argument => secrets.reduce((text, secret) => text.replaceAll(secret, MASK), argument))
}

/** Returns the specification of a job of any kind as it may be shown. */
export function withMaskedArguments<Spec extends object>(spec: Spec): Spec {
  const lists = Object.entries(spec).filter(([key, value]) => /^(args|\w+Args)$/.test(key) && Array.isArray(value))
  return { ...spec, ...Object.fromEntries(lists.map(([key, args]) => [key, maskArguments(args)])) }
}
