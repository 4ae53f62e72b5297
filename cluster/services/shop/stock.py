"""The service `stock`, with Flask: `PORT=5000 python stock.py`."""

import os

from flask import Flask

from raftreg.client import plugins

PORT = int(os.environ.get("PORT", "5000"))
ITEMS = {7: {"name": "book", "price": 20}}

app = Flask(__name__)
app.wsgi_app = plugins.wsgi.registered(app.wsgi_app, "stock", port=PORT)


@app.get("/items/<int:number>")
def item(number: int):
    if number not in ITEMS:
        return {"error": "no such item"}, 404
    return ITEMS[number]


if __name__ == "__main__":
    app.run(port=PORT)
