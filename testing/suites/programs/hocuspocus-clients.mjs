// Writes its name into each document, and closes the connection at once. Arguments: a port and the names.
import { HocuspocusProvider, HocuspocusProviderWebsocket } from '@hocuspocus/provider';
import WebSocket from 'ws';

const [port, ...names] = process.argv.slice(2);
for (const name of names) {
  const websocketProvider = new HocuspocusProviderWebsocket({ url: `ws://127.0.0.1:${port}/documents/${name}`, WebSocketPolyfill: WebSocket });
  const provider = new HocuspocusProvider({ name, websocketProvider });
  provider.attach();
  await new Promise((resolve) => provider.on('synced', resolve));
  provider.document.getText().insert(0, name);
  websocketProvider.disconnect();
  await new Promise((resolve) => websocketProvider.on('close', resolve));
}
process.exit();
