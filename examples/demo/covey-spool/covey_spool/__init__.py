from covey import Controller, Found, action


class Spool(Controller):
    description = "spool.yaml"

    def discover(self):
        yield Found("Spool", key={"Name": "mail"})

    def read(self, resource):
        return {"Waiting": len(self.messages())}

    @action("Spool", "Purge")
    def purge(self, resource):
        for message in self.messages():
            message.unlink()

    def messages(self):
        return list(self.node.data.glob("*.mail"))
