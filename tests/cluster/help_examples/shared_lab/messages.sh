covey call registry describe

covey subscribe app.mode --node n2 --count 1 &
subscriber=$!
retry "covey --state covey-lab/n2 publish app.mode day; ! kill -0 $subscriber"
wait $subscriber
covey publish app.mode night
covey queue subscribe orders order.placed
covey publish order.placed book --durable
covey queue unsubscribe orders --yes
covey queue rm orders --all --yes

covey tap snap incident.pcapng --last 5m --node all
covey tap read incident.pcapng
covey tap --kind error --last 5m --node all
covey tap hist
covey tap hist incident.pcapng --by max_ms
rm incident.pcapng
covey tap snap incident.pcapng --last 1s
covey tap play incident.pcapng --speed 10x

covey group join db --vote approve --count 5 &
member=$!
retry 'covey group show db'
covey group ls
covey group show sys.registry
covey group propose db switch --phases 2
covey group transcript db
retry "covey group broadcast db filler || :; ! kill -0 $member"
wait $member

python - <<'END' &
import asyncio, covey

async def main():
    async with covey.connect("covey-lab/n2", name="app") as bus, bus.group("db"):
        await asyncio.Event().wait()

asyncio.run(main())
END
retry 'covey group show db | has app'
covey group watch db --count 1 -o json &
watcher=$!
retry "covey group state db starting; ! kill -0 $watcher"
wait $watcher
covey group state db ready
covey group broadcast db 'maintenance at noon'
covey group expel db app@n2 --yes

printf 'import covey\napp = covey.App("shop")\n' >shop.py
follow 'is ready' 0 covey run shop:app
follow 'is ready' 0 covey run shop:app --reload
