export { stateFromJson, stateToJson, toPlainJson } from '../actors/runtime/client.ts'
