-- Installs the triggers of the change feed on PostgreSQL, unless they exist.
DO $install$
DECLARE
    watched text;
BEGIN
    -- Managers may start at the same time.
    PERFORM pg_advisory_xact_lock(hashtext('roadstead_install_triggers'));
    IF EXISTS (SELECT 1 FROM pg_trigger WHERE tgname = 'record_change' AND tgrelid = 'operations'::regclass) THEN
        RETURN;
    END IF;

    CREATE OR REPLACE FUNCTION append_change(text, text, text, text) RETURNS void LANGUAGE plpgsql AS $$
    BEGIN
        -- The lock is held until the commit is visible, so revisions have no gaps and are in commit order.
        PERFORM pg_advisory_xact_lock(hashtext('roadstead_changes'));
        INSERT INTO changes (revision, topic, organization_id, cluster_id, cell_id)
            VALUES (COALESCE((SELECT MAX(revision) FROM changes), 0) + 1, $1, $2, $3, $4);
        PERFORM pg_notify('roadstead_changes', '');
    END $$;

    CREATE OR REPLACE FUNCTION record_change() RETURNS trigger LANGUAGE plpgsql AS $$
    DECLARE
        changed record;
        organization text;
    BEGIN
        IF TG_OP = 'DELETE' THEN
            changed := OLD;
        ELSIF TG_OP = 'UPDATE' AND OLD IS NOT DISTINCT FROM NEW THEN
            RETURN NULL;
        ELSE
            changed := NEW;
        END IF;
        IF TG_TABLE_NAME = 'cells' THEN
            PERFORM append_change('cells', NULL, NULL, changed.id);
        ELSIF TG_TABLE_NAME = 'clusters' THEN
            PERFORM append_change('cluster', changed.organization_id, changed.id, NULL);
        ELSIF TG_TABLE_NAME = 'operations' THEN
            PERFORM append_change('status', changed.organization_id, changed.cluster_id, NULL);
        ELSE
            SELECT organization_id INTO organization FROM clusters WHERE id = changed.cluster_id;
            IF TG_TABLE_NAME = 'cluster_replicas' THEN
                PERFORM append_change('cluster', organization, changed.cluster_id, changed.cell_id);
            ELSE
                PERFORM append_change('status', organization, changed.cluster_id, NULL);
            END IF;
        END IF;
        RETURN NULL;
    END $$;

    -- Deferred triggers run inside COMMIT. The lock is therefore the last one that a transaction takes, which rules
    -- out deadlocks, and it is never held while the server waits for a manager.
    FOREACH watched IN ARRAY ARRAY['cells', 'clusters', 'cluster_replicas', 'node_pools', 'operations'] LOOP
        EXECUTE format('DROP TRIGGER IF EXISTS record_change ON %I', watched);
        EXECUTE format(
            'CREATE CONSTRAINT TRIGGER record_change AFTER %s ON %I DEFERRABLE INITIALLY DEFERRED
                 FOR EACH ROW EXECUTE FUNCTION record_change()',
            CASE watched WHEN 'operations' THEN 'INSERT OR UPDATE' ELSE 'INSERT OR UPDATE OR DELETE' END,
            watched
        );
    END LOOP;
END $install$;
