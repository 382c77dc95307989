// Logins with express-session. The sessions are in memory, or with the argument `files` in a folder that all copies share.
import express from 'express';
import session from 'express-session';
import fileStore from 'session-file-store';

const FileStore = fileStore(session);
const store = process.argv[2] === 'files' ? new FileStore({ path: process.env.SHARED, retries: 0 }) : undefined;

const app = express();
app.use(session({ secret: 'only for this check', resave: false, saveUninitialized: true, store }));
app.get('/', (request, response) => response.end());
app.post('/login/:user', (request, response) => {
  request.session.regenerate(() => {
    Object.assign(request.session, { user: request.params.user, visits: 0 });
    request.session.save(() => response.end());
  });
});
app.get('/me', (request, response) => {
  if (!request.session.user) return response.sendStatus(401);
  response.send(`${request.session.user} ${++request.session.visits}`);
});
app.post('/logout', (request, response) => request.session.destroy(() => response.clearCookie('connect.sid').end()));
app.listen(process.env.PORT, '127.0.0.1');
