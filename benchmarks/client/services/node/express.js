const { user } = require("./users.js");

require("express")()
  .get("/users/:id", (request, response) =>
    user(request.params.id).then(
      (found) => response.send(found),
      () => response.sendStatus(503),
    ),
  )
  .listen(process.env.PORT, "127.0.0.1");
